// Calls the playground's WebAssembly module, in a browser or in Node.js. `../src/lib.rs` lists the requests.

// Takes the module's bytes, a `Response` with them, or a promise of either. Returns a function that answers a request.
// If the module traps, that function throws, and the cluster is lost: the next request has to be `open`.
export async function load(source) {
  const loaded = await source;
  if (loaded.ok === false) throw new Error(`cannot load ${loaded.url}: status ${loaded.status}`);
  // Streaming would need a server that knows the media type of WebAssembly.
  const module = await WebAssembly.compile(loaded.arrayBuffer ? await loaded.arrayBuffer() : loaded);
  let { exports } = await WebAssembly.instantiate(module);

  const buffer = (length) => {
    // Resizing may grow the memory, which replaces its `ArrayBuffer`.
    const address = exports.resize_buffer(length) >>> 0;
    return new Uint8Array(exports.memory.buffer, address, length);
  };
  const read = () => new TextDecoder().decode(buffer(exports.buffer_length()));

  return function call(request) {
    const bytes = new TextEncoder().encode(JSON.stringify(request));
    buffer(bytes.length).set(bytes);
    try {
      exports.call();
    } catch (cause) {
      const message = read() || cause.message;
      ({ exports } = new WebAssembly.Instance(module));
      throw new Error(message, { cause });
    }
    return JSON.parse(read());
  };
}
