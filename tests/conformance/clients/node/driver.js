// Driver for the npm package nacos: reads commands as JSON lines from stdin, and writes responses and events to
// stdout. tests/conformance/README.md describes the protocol.
'use strict';

const path = require('path');
const readline = require('readline');

const options = JSON.parse(process.argv[2]);
// The package is installed in the build cache, whose path the tests pass in.
const modules = options.modules;
const { NacosNamingClient, NacosConfigClient } = require(path.join(modules, 'nacos'));
const { version } = require(path.join(modules, 'nacos', 'package.json'));

function emit(message) {
  process.stdout.write(JSON.stringify({ ...message, at: Date.now() / 1000 }) + '\n');
}

const quiet = (...parts) => process.stderr.write(require('util').format(...parts) + '\n');
const logger = { info: quiet, warn: quiet, error: quiet, debug() {} };

const client = new NacosNamingClient({
  logger,
  serverList: options.server,
  namespace: options.namespace,
  username: options.username || undefined,
  password: options.password || undefined,
});
// The SDK sends its first heartbeats 10 s after startup, regardless of the configured interval. Instances with
// a shorter timeout would expire before that.
if (options.first_beat) client._beatReactor._clientBeatInterval = options.first_beat;
client.on('error', error => quiet('error', error));

function shown(hosts) {
  return (hosts || []).map(host => ({
    id: host.instanceId,
    ip: host.ip,
    port: host.port,
    weight: host.weight,
    healthy: host.healthy,
    enabled: host.enabled,
    ephemeral: host.ephemeral,
    cluster: host.clusterName,
    metadata: host.metadata,
  }));
}

function entry(instance) {
  const { cluster, ...rest } = instance;
  return { ...rest, clusterName: cluster || 'DEFAULT' };
}

let configClient;

// NacosConfigClient is a per-process singleton, regardless of its options.
function configs() {
  if (!configClient) {
    configClient = new NacosConfigClient.DataClient({
      serverAddr: options.server,
      // This SDK expects an empty string for the default namespace.
      namespace: options.namespace === 'public' ? '' : options.namespace,
      username: options.username || undefined,
      password: options.password || undefined,
      cacheDir: path.join(options.directory, 'configs'),
    });
    configClient.on('error', error => quiet('error', error));
  }
  return configClient;
}

const listeners = new Map();

const verbs = {
  async register({ service, group, instance }) {
    await client.registerInstance(service, entry(instance), group);
    return true;
  },
  async deregister({ service, group, instance }) {
    await client.deregisterInstance(service, entry(instance), group);
    return true;
  },
  async subscribe({ service, group, clusters }) {
    const where = { service, group, clusters };
    const listener = hosts => emit({ event: 'list', ...where, hosts: shown(hosts) });
    listeners.set(JSON.stringify(where), listener);
    client.subscribe({ serviceName: service, groupName: group, clusters: clusters.join(',') }, listener);
  },
  async unsubscribe({ service, group, clusters }) {
    const where = JSON.stringify({ service, group, clusters });
    const listener = listeners.get(where);
    listeners.delete(where);
    client.unSubscribe({ serviceName: service, groupName: group, clusters: clusters.join(',') }, listener);
  },
  async list({ service, group, clusters }) {
    return shown(await client.getAllInstances(service, group, clusters.join(','), false));
  },
  async select({ service, group, clusters, healthy }) {
    return shown(await client.selectInstances(service, group, clusters.join(','), healthy, false));
  },
  async services({ group, page, size }) {
    const found = await client._serverProxy.getServiceList(page, size, group);
    return { count: found.count, names: found.data };
  },
  async get_config({ data_id, group }) {
    return configs().getConfig(data_id, group);
  },
  async publish_config({ data_id, group, content, type }) {
    return configs().publishSingle(data_id, group, content, { type: type || undefined });
  },
  async remove_config({ data_id, group }) {
    return configs().remove(data_id, group);
  },
  async listen_config({ data_id, group }) {
    configs().subscribe({ dataId: data_id, group }, content => emit({ event: 'config', data_id, group, content }));
  },
  async stop_config({ data_id, group }) {
    configs().unSubscribe({ dataId: data_id, group });
  },
  async status() {
    return client.getServerStatus();
  },
  async close() {
    await client.close();
  },
};

client.ready().then(() => {
  emit({ event: 'ready', client: `nacos (npm) ${version}` });
  readline.createInterface({ input: process.stdin }).on('line', async line => {
    const command = JSON.parse(line);
    try {
      const value = await verbs[command.do](command);
      emit({ id: command.id, value: value === undefined ? null : value });
    } catch (error) {
      emit({ id: command.id, error: `${error.name}: ${error.message}` });
    }
    if (command.do === 'close') process.exit(0);
  }).on('close', () => process.exit(0));
});
