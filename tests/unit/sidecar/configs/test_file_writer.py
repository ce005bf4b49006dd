"""Tests for replacing a directory of configuration files atomically."""

import contextlib
import os
import shutil
import subprocess
import tempfile
import threading
from pathlib import Path

import pytest
from tests.support.platforms.markers import requires_inotify

from rollbook_sidecar.configs.file_writer import ConfigDirectory, ForeignFileError
from scenes.pod_programs.watcher import Watch, walk

SOURCES = {"a.yaml": "public/G/a.yaml", "conf/b.yaml": "public/G/b.yaml"}


def replace(directory, **texts):
    names = {"a": "a.yaml", "b": "conf/b.yaml"}
    directory.replace_files({names[name]: text.encode() for name, text in texts.items()}, SOURCES)


def visible(path):
    return sorted(entry.name for entry in path.iterdir() if not entry.name.startswith(".."))


def test_files_appear_change_and_disappear(tmp_path):
    directory = ConfigDirectory(tmp_path / "new" / "configs", 0o640)
    assert directory.read_files(SOURCES) is None
    replace(directory, a="1", b="2")
    assert (directory.path / "a.yaml").read_text() == "1"
    assert (directory.path / "conf" / "b.yaml").read_text() == "2"
    assert directory.read_files(SOURCES) == {"a.yaml": b"1", "conf/b.yaml": b"2"}
    replace(directory, a="3")
    assert visible(directory.path) == ["a.yaml"]
    assert directory.read_files(SOURCES) == {"a.yaml": b"3"}


def test_reload_stays_due_until_it_is_done(tmp_path):
    directory = ConfigDirectory(tmp_path / "configs", 0o640)
    assert not directory.is_reload_due()
    directory.note_reload_due()
    replace(directory, a="1")
    assert ConfigDirectory(tmp_path / "configs", 0o640).is_reload_due()
    for _ in range(2):
        directory.note_reload_done()
    assert not directory.is_reload_due()


def test_file_of_another_configuration_is_not_taken_over(tmp_path):
    directory = ConfigDirectory(tmp_path, 0o640)
    replace(directory, a="1", b="2")
    assert directory.read_files(SOURCES | {"a.yaml": "prod/G/a.yaml"}) == {"conf/b.yaml": b"2"}


@pytest.mark.parametrize(("mode", "directory_mode"), [(0o600, 0o700), (0o640, 0o750), (0o644, 0o755)])
def test_permissions_do_not_depend_on_the_umask(tmp_path, mode, directory_mode):
    before = os.umask(0o077)
    try:
        directory = ConfigDirectory(tmp_path / "configs", mode)
        directory.set_waiting("")
        replace(directory, b="2")
    finally:
        os.umask(before)
    for path in ("", "..data/", "..data/conf"):
        assert (directory.path / path).stat().st_mode & 0o777 == directory_mode
    for path in ("conf/b.yaml", "..waiting"):
        assert (directory.path / path).stat().st_mode & 0o777 == mode


def test_unmanaged_files_are_not_overwritten(tmp_path):
    (tmp_path / "a.yaml").write_text("mine")
    directory = ConfigDirectory(tmp_path, 0o640)
    with pytest.raises(ForeignFileError, match=r"a\.yaml already exists"):
        replace(directory, a="1")
    assert (tmp_path / "a.yaml").read_text() == "mine"


def test_walkers_find_only_the_current_files(tmp_path):
    (tmp_path / "configs.state").mkdir()
    directory = ConfigDirectory(tmp_path / "configs", 0o640)
    directory.set_waiting("")
    directory.note_reload_due()
    for n in range(3):
        replace(directory, a=str(n))
    assert walk(directory.path) == dict.fromkeys(("a.yaml", "..data/a.yaml", "..GENERATION/a.yaml"), "2")
    assert walk(directory.state_path).keys() == {"..waiting", "..reload", "..GENERATION/..sources"}


@requires_inotify
def test_watchers_get_the_events_of_a_config_map_volume(tmp_path):
    (tmp_path / "configs.state").mkdir()
    directory = ConfigDirectory(tmp_path / "configs", 0o640)
    replace(directory, a="0")
    with (
        contextlib.closing(Watch(directory.path)) as parent,
        contextlib.closing(Watch(directory.path / "a.yaml")) as file,
    ):
        for n in range(1, 4):
            directory.note_reload_due()
            replace(directory, a=str(n))
            directory.note_reload_done()
            assert directory.has_files({"a.yaml": str(n).encode()}, SOURCES)
            assert file.read() == ["ATTRIB", "DELETE_SELF"]
            assert parent.read() == [
                "CREATE ..GENERATION",
                "ATTRIB ..GENERATION",
                "CREATE ..data_tmp",
                "MOVED_FROM ..data_tmp",
                "MOVED_TO ..data",
                "DELETE ..GENERATION",
            ]


def test_directory_of_an_earlier_release_is_taken_over(tmp_path):
    for name, text in (("..18f2c98e77000000", "old"), ("..18f2c9a1b3000000", "1")):
        (tmp_path / name).mkdir()
        (tmp_path / name / "a.yaml").write_text(text)
        (tmp_path / name / "..sources").write_text('{"a.yaml": "public/G/a.yaml"}')
    (tmp_path / "..data").symlink_to(name)
    (tmp_path / "a.yaml").symlink_to("..data/a.yaml")
    directory = ConfigDirectory(tmp_path, 0o640)
    assert directory.read_files(SOURCES) == {"a.yaml": b"1"}
    directory.set_waiting("")
    assert "old" not in walk(tmp_path).values()
    replace(directory, a="2")
    assert "1" not in walk(tmp_path).values()


def test_mount_points_survive_updates(tmp_path):
    points = ("tls/", "conf/tls/", "x/y/key.pem")
    directory = ConfigDirectory(tmp_path, 0o644, mount_points=points)
    replace(directory, a="1", b="1")
    inodes = [(tmp_path / point).stat().st_ino for point in points]
    replace(directory, a="2", b="2")
    assert (tmp_path / "conf/b.yaml").read_text() == "2"
    assert directory.has_files({"a.yaml": b"2", "conf/b.yaml": b"2"}, SOURCES)
    replace(directory, a="3")
    assert visible(tmp_path / "conf") == ["tls"]
    assert [(tmp_path / point).stat().st_ino for point in points] == inodes
    assert [(tmp_path / point).is_dir() for point in points] == [True, True, False]


@pytest.fixture
def unprivileged_path():
    """Run the test without root's privileges, which would make it immune to `chmod`."""
    with tempfile.TemporaryDirectory() as path, contextlib.ExitStack() as stack:
        if os.geteuid() == 0:
            if not hasattr(os, "setresuid"):
                pytest.skip("run this test as a regular user, because this platform lacks setresuid")
            os.chown(path, 65534, -1)
            os.setresuid(65534, 65534, 0)
            stack.callback(os.setresuid, 0, 0, 0)
        yield Path(path)


def edit_in_place(path):
    """Return a command that does what GNU ``sed -i.bak`` does, because BSD sed rejects symbolic links."""
    return f"sed s/1/edited/ {path} > {path}.new && mv {path} {path}.bak && mv {path}.new {path}"


EDITS = [
    edit_in_place("a.yaml"),
    edit_in_place("conf/b.yaml"),
    "mv a.yaml a.yaml~ && echo edited > a.yaml",
    "echo edited > new && cp new a.yaml",
    "ln -sf elsewhere a.yaml",
    "rm a.yaml",
    "rm conf/b.yaml",
    "rm a.yaml && mkdir a.yaml",
    "rm -r conf/* && rm conf",
    "rm ..data",
    "rm -r ..2*",
    f"rm ..data/..sources && {edit_in_place('a.yaml')}",
    "rm -r ../configs",
    "chmod 0 a.yaml",
    "chmod 666 conf/b.yaml",
    "chmod 0 conf",
    "chmod -R a-w .",
    "chmod 0 .",
    "cp -RL conf new && rm conf && mv new conf",
    "cp -RL conf new && rm conf && mv new conf && chmod 0 conf",
    "mkdir other && rm conf && ln -s other conf",
    "cd .. && cp -RL configs copy && rm -r configs && mv copy configs",
]


@pytest.mark.slow
@pytest.mark.parametrize("command", EDITS)
def test_edited_files_are_restored_and_updated(unprivileged_path, command):
    directory = ConfigDirectory(unprivileged_path / "configs", 0o640)
    replace(directory, a="1", b="1")
    subprocess.run(["/bin/sh", "-c", command], cwd=directory.path, check=True)
    assert not directory.has_files({"a.yaml": b"1", "conf/b.yaml": b"1"}, SOURCES)
    for text in ("1", "2"):
        replace(directory, a=text, b=text)
        assert [(directory.path / path).read_text() for path in SOURCES] == [text, text]
        assert directory.has_files(dict.fromkeys(SOURCES, text.encode()), SOURCES)
        assert len(list(directory.path.glob("..2*"))) == 1


def test_edited_files_are_recognized_after_a_restart(tmp_path):
    replace(ConfigDirectory(tmp_path, 0o640), a="1", b="1")
    command = f"{edit_in_place('a.yaml')}; rm conf/b.yaml"
    subprocess.run(["/bin/sh", "-c", command], cwd=tmp_path, check=True)
    directory = ConfigDirectory(tmp_path, 0o640)
    assert directory.read_files(SOURCES) == {"a.yaml": b"1"}
    replace(directory, b="2")
    assert visible(tmp_path) == ["a.yaml.bak", "conf"]


@pytest.mark.parametrize("path", ["notes", "conf/notes", "conf/more/notes", "..notes/notes"])
def test_unmanaged_files_survive_updates(tmp_path, path):
    directory = ConfigDirectory(tmp_path, 0o640)
    replace(directory, a="1", b="1")
    (tmp_path / path).parent.mkdir(exist_ok=True)
    (tmp_path / path).write_text("mine")
    for text in ("2", "3"):
        replace(directory, a=text, b=text)
    assert (tmp_path / path).read_text() == "mine"
    assert directory.has_files(dict.fromkeys(SOURCES, b"3"), SOURCES)


@pytest.mark.parametrize("path", ["extra", "conf/extra"])
def test_file_in_the_way_of_a_new_configuration_does_not_stop_other_updates(tmp_path, path):
    directory = ConfigDirectory(tmp_path, 0o640)
    replace(directory, b="1")
    (tmp_path / path).write_text("mine")
    sources = SOURCES | {path: "public/G/extra"}
    for text in (b"2", b"3"):
        contents = {"conf/b.yaml": text, path: text}
        directory.replace_files(contents, sources)
        assert [(tmp_path / each).read_bytes() for each in contents] == [text, b"mine"]
        assert directory.conflict == f"{tmp_path / path} already exists; move or delete it"
        assert directory.has_files(contents, sources)
    (tmp_path / path).unlink()
    assert not directory.has_files(contents, sources)
    directory.replace_files(contents, sources)
    assert ((tmp_path / path).read_text(), directory.conflict) == ("3", "")


def test_full_volume_is_left_untouched(tmp_path, monkeypatch):
    directory = ConfigDirectory(tmp_path, 0o640)
    replace(directory, a="1")
    modified = tmp_path.stat().st_mtime_ns
    monkeypatch.setattr(shutil, "disk_usage", lambda _: (100, 99, 1))
    with pytest.raises(OSError, match="No space left on device"):
        replace(directory, a="22")
    assert tmp_path.stat().st_mtime_ns == modified


def test_failed_write_changes_nothing(tmp_path):
    directory = ConfigDirectory(tmp_path, 0o640)
    replace(directory, a="1")
    with pytest.raises(OSError, match="too long"):
        directory.replace_files({"a.yaml": b"2", "x" * 256: b"3"}, SOURCES | {"x" * 256: ""})
    assert (tmp_path / "a.yaml").read_text() == "1"
    replace(directory, a="2")
    assert (tmp_path / "a.yaml").read_text() == "2"


@pytest.mark.slow
def test_reader_of_one_directory_sees_all_old_or_all_new_files(tmp_path):
    directory = ConfigDirectory(tmp_path, 0o640)
    replace(directory, a="0", b="0")
    mixtures, stop = [], threading.Event()

    def read():
        while not stop.is_set():
            try:
                data = os.open(tmp_path / "..data", os.O_RDONLY)
            except FileNotFoundError:
                continue  # the generation was deleted while the kernel was following the link
            try:
                texts = []
                for name in ("a.yaml", "conf/b.yaml"):
                    file = os.open(name, os.O_RDONLY, dir_fd=data)
                    texts.append(os.read(file, 100))
                    os.close(file)
                if len(set(texts)) > 1 or b"" in texts:
                    mixtures.append(texts)
            except FileNotFoundError:
                pass  # the generation was replaced in the meantime
            finally:
                os.close(data)

    reader = threading.Thread(target=read)
    reader.start()
    for n in range(1, 60):
        replace(directory, a=str(n), b=str(n))
    stop.set()
    reader.join()
    assert not mixtures
