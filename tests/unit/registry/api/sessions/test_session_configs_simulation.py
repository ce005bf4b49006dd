"""Simulates configuration sessions with random changes, store outages, slow reads, and reconnects."""

import asyncio
import random
import time
from collections import deque

import pytest
from tests.support.configs.config_center import ALICE, open_config_center
from tests.support.registry.servers import make_api_context

from rollbook import events, protocol
from rollbook._session.core.state import SessionState
from rollbook.configs import ConfigRef
from rollbook.model.configs import make_config_key
from rollbook.model.identifiers import LeaseId
from rollbook_registry.api.sessions.config_read_queue import ConfigRequestQueue
from rollbook_registry.api.sessions.core.config_subscriptions import ConfigServices
from rollbook_registry.api.sessions.core.message_handlers import RegistrySession
from rollbook_registry.api.sessions.core.transport import SessionTransport
from rollbook_registry.app.settings import RegistrySettings
from rollbook_registry.auth.core.identity import UNRESTRICTED_CLIENT
from rollbook_registry.discovery.registry import Registry

CODEC = protocol.FrameCodec(protocol.MSGPACK_SUBPROTOCOL)
CONFIGS = [ConfigRef(make_config_key(name)) for name in ("a.yaml", "b.yaml")]
STEPS = 60


class Connection(SessionTransport):
    """The registry's end of a connection, which buffers frames until the client reads them."""

    def __init__(self, simulation):
        super().__init__(CODEC)
        self.in_flight = deque()
        self.session = RegistrySession(
            make_api_context(simulation.registry),
            UNRESTRICTED_CLIENT,
            CODEC,
            self,
            simulation.services,
        )

    def send_frame(self, data):
        assert not self.blocked
        self.in_flight.append(data)

    def send_response(self, frame):
        self.in_flight.append(CODEC.encode_frame(frame))


class Simulation:
    def __init__(self, center, directory, seed):
        self.random = random.Random(seed)
        self.center = center
        self.confirm_current = center.confirm_current
        self.services = ConfigServices(center, ConfigRequestQueue(center), None)
        settings = RegistrySettings(data_dir=directory, auth="none")
        self.registry = Registry(settings, clock=time.monotonic, wall=time.time)
        self.client = SessionState(LeaseId("client"))
        self.connection = None
        self.versions = dict.fromkeys(CONFIGS, 0)
        for config in CONFIGS:
            self.client.config_watches.follow_config(config)

    async def publish(self):
        key = self.random.choice(CONFIGS).key
        # Choose from only three values so that earlier content recurs.
        await self.center.writer.publish(key, b"%d" % self.random.randrange(3), author=ALICE)

    async def delete(self):
        await self.center.writer.delete(self.random.choice(CONFIGS).key, author=ALICE)

    async def reconnect(self):
        if self.connection is not None:
            self.client.on_disconnected()
            self.connection.session.end_session()
        self.connection = Connection(self)
        self.client.on_connected(0.0)
        self.send()

    async def stop_reading(self):
        self.connection.blocked = True

    async def read(self):
        if self.connection.blocked:
            self.connection.blocked = False
            self.connection.session.resume_configs()
        for _ in range(self.random.randrange(1, 4)):
            self.receive_one()

    async def lose_store(self):
        async def unavailable():
            await asyncio.sleep(0)
            return False

        self.center.confirm_current = unavailable

    async def regain_store(self):
        self.center.confirm_current = self.confirm_current
        self.center.subscriptions.notify_all_changes()

    async def settle(self):
        for _ in range(self.random.randrange(10)):
            await asyncio.sleep(0)

    def receive_one(self):
        if self.connection.in_flight:
            frame = CODEC.decode_registry_frame(self.connection.in_flight.popleft())
            self.client.on_frame_received(frame, 0.0)
            for event in self.client.take_session_events():
                if isinstance(event, events.ConfigChanged):
                    assert event.old is None or event.old.md5 != event.new.md5
                    if event.new.exists:
                        assert event.new.version >= self.versions[event.config], "the version went back"
                        self.versions[event.config] = event.new.version
            self.send()

    def send(self):
        for frame in self.client.take_outgoing_frames():
            self.connection.session.handle_message(CODEC.encode_frame(frame))

    async def finish(self):
        """Restore the store and deliver all outstanding frames."""
        await self.regain_store()
        for config, view in self.client.configs.items():
            if view.problem is not None:
                self.client.config_watches.refresh_config(config)
        self.send()
        for _ in range(100):
            await self.read()
            await asyncio.sleep(0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [*range(10), 32, 74, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(10, 25))]
)
async def test_client_converges_on_the_current_content_and_never_regresses(tmp_path, seed):
    async with open_config_center(tmp_path, auth="none") as center:
        simulation = Simulation(center, tmp_path, seed)
        await simulation.reconnect()
        steps = {
            simulation.publish: 6,
            simulation.delete: 1,
            simulation.reconnect: 2,
            simulation.stop_reading: 1,
            simulation.read: 6,
            simulation.lose_store: 1,
            simulation.regain_store: 2,
            simulation.settle: 6,
        }
        for step in simulation.random.choices([*steps], [*steps.values()], k=STEPS):
            await step()
        await simulation.finish()
        for config, view in simulation.client.configs.items():
            stored = center.catalog.find_config(config.key)
            assert view.confirmed
            assert view.current.content == (stored.content if stored is not None else None)
            (listener,) = center.subscriptions.listeners_of(config.key)
            assert listener.configs[config.key].confirmed == view.current.md5
