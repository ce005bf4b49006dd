// A grpc-js client that calls each target on standard input. See ../../README.md.
const readline = require("node:readline");
const grpc = require("@grpc/grpc-js");

require("@grpc/grpc-js-xds").register(); // Registers the xds:/// scheme.

const identity = (bytes) => bytes;

function call(client) {
  return new Promise((resolve) => {
    const options = { deadline: Date.now() + 60_000 };
    client.makeUnaryRequest("/shop.Orders/GetName", identity, identity, Buffer.alloc(0), options, (error, response) =>
      // The response is a short google.protobuf.StringValue: a tag, a length, and the text.
      resolve(error ? `error ${JSON.stringify(error.message)}` : `ok ${response.subarray(2)}`),
    );
  });
}

async function main() {
  const clients = new Map();
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [target, count = 1] = line.split(" ");
    if (!clients.has(target)) {
      clients.set(target, new grpc.Client(target, grpc.credentials.createInsecure()));
    }
    const calls = Array.from({ length: Number(count) }, () => call(clients.get(target)));
    console.log((await Promise.all(calls)).join("\n"));
  }
}

main();
