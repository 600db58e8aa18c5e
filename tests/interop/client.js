// Makes calls with grpc-js. check_grpc_clients.py describes the arguments, the input and the output.
const grpc = require("@grpc/grpc-js");
const fs = require("node:fs");
const readline = require("node:readline");

const [address, ...files] = process.argv.slice(2);
const [ca, certificate, key] = files.map((file) => fs.readFileSync(file));
const credentials = ca ? grpc.credentials.createSsl(ca, key, certificate) : grpc.credentials.createInsecure();
// grpc-js sends the host as the TLS server name, and Node.js rejects an IP address there.
const channel = ca ? { "grpc.ssl_target_name_override": "localhost" } : {};
const plain = new grpc.Client(address, credentials, channel);
const compression = { "grpc.default_compression_algorithm": grpc.compressionAlgorithms.gzip };
const gzip = new grpc.Client(address, credentials, { ...channel, ...compression });

async function make(call) {
  const client = call.gzip ? gzip : plain;
  const metadata = new grpc.Metadata();
  for (const [name, text] of Object.entries(call.metadata)) {
    metadata.set(name, name.endsWith("-bin") ? Buffer.from(text, "hex") : text);
  }
  const method = [call.path, (text) => Buffer.from(text), (bytes) => bytes.toString()];
  const options = { deadline: Date.now() + call.timeout_ms };
  const requests = [...call.requests];
  const responses = [];
  let rpc, ended;
  if (call.style === "unary") {
    rpc = client.makeUnaryRequest(...method, requests[0], metadata, options, (error, text) => error || responses.push(text));
  } else {
    // The responses are wrapped, because Node's streams give empty values a special meaning.
    rpc = client.makeBidiStreamRequest(call.path, method[1], (bytes) => [bytes.toString()], metadata, options);
    const next = () => (requests.length ? rpc.write(requests.shift()) : call.style === "cancel" ? rpc.cancel() : rpc.end());
    ended = new Promise((resolve) => rpc.on("end", resolve).on("error", resolve));
    rpc.on("data", ([text]) => {
      responses.push(text);
      if (call.style !== "stream") next();
    });
    while (call.style === "stream" && requests.length) next();
    setImmediate(next); // A call that is cancelled in its first tick is still sent, and is never reset.
  }
  const [status] = await Promise.all([new Promise((resolve) => rpc.on("status", resolve)), ended]);
  const trailers = Object.entries(status.metadata.getMap()).map(([name, value]) => [name, value.toString("hex")]);
  return { code: status.code, message: status.details, responses, trailers: Object.fromEntries(trailers) };
}

async function work(call) {
  const results = [];
  while (results.length < call.rounds) results.push(await make(call));
  return results;
}

(async () => {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const call = JSON.parse(line);
    const results = await Promise.all(Array.from({ length: call.workers }, () => work(call)));
    console.log(JSON.stringify(results.flat()));
  }
})();
