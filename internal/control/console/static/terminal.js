// The serial console of a machine or a guest. console.js loads this module on the page that has one.

const ESCAPE_KEY = "\x1d"; // Ctrl-], as in the CLI; it also frees the keyboard from the terminal
const MAX_INPUT_CHARACTERS = 1024; // at most 4,096 bytes

// Assets carry the version with which this module was requested.
const asset = (name) => new URL(name + new URL(import.meta.url).search, import.meta.url).href;

async function* readLines(body) {
  const reader = body.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ; ) {
    const { value, done } = await reader.read();
    if (done) return;
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    yield* lines;
  }
}

export async function mountTerminal(view) {
  document.head.append(Object.assign(document.createElement("link"), { rel: "stylesheet", href: asset("vendor/xterm-6.0.0.css") }));
  const { Terminal } = await import(asset("vendor/xterm-6.0.0.mjs"));
  // A serial line cannot tell the machine a size. Firmware menus assume up to 100 by 31.
  // Links in the machine's output are not followed.
  const terminal = new Terminal({ cols: 100, rows: 31, fontSize: 13, scrollback: 5000, fontFamily: getComputedStyle(view).getPropertyValue("--mono"), linkHandler: { activate() {} } });
  terminal.open(view.querySelector(".serial-screen"));
  const [connectButton, takeOverButton, disconnectButton] = view.querySelectorAll("button");
  let session; // undefined while disconnected

  function show(status) {
    view.querySelector("[role=status]").textContent = status;
    connectButton.disabled = takeOverButton.disabled = Boolean(session);
    disconnectButton.disabled = !session;
  }

  function end(s, status) {
    s?.abort.abort();
    if (s !== session) return;
    session = undefined;
    show(status);
    connectButton.focus();
  }

  // post resolves to a successful response, or ends the session and resolves to undefined.
  async function post(s, path, fields) {
    const body = new URLSearchParams({ csrf: view.dataset.csrf, ...fields });
    const response = await fetch(path, { method: "POST", body, signal: s.abort.signal, redirect: "manual" });
    if (response.ok) return response;
    const isMessage = response.headers.get("Content-Type")?.startsWith("text/plain");
    end(s, isMessage ? await response.text() : "The request failed. Reload the page and sign in again.");
  }

  async function connect(takeOver) {
    const s = (session = { abort: new AbortController(), keys: [], offset: 0 });
    show("Connecting…");
    try {
      const response = await post(s, "/serial/stream", { machine: view.dataset.machine, placement: view.dataset.placement, take_over: takeOver });
      for await (const line of readLines(response.body)) {
        const event = JSON.parse(line);
        if (event.end || !view.isConnected) return end(s, event.end);
        if (!s.id) {
          s.id = event.session_id;
          show("Connected.");
          terminal.focus();
        }
        terminal.write(Uint8Array.from(atob(event.data ?? ""), (c) => c.charCodeAt(0)));
      }
    } catch {
      // reported below, unless the session has already ended
    }
    end(s, "The connection was lost.");
  }

  // sendKeys keeps one request in flight, so that keys arrive in order.
  async function sendKeys(s) {
    s.sending = true;
    while (s.keys.length > 0 && s === session) {
      const data = s.keys.splice(0, MAX_INPUT_CHARACTERS).join("");
      await post(s, "/serial/input", { session: s.id, offset: s.offset, data }).catch(() => end(s, "The connection was lost."));
      s.offset += new TextEncoder().encode(data).length;
    }
    s.sending = false;
  }

  terminal.onData((keys) => {
    if (keys === ESCAPE_KEY) return end(session, "Disconnected.");
    if (!session?.id) return;
    session.keys = session.keys.concat([...keys]);
    if (!session.sending) sendKeys(session);
  });
  terminal.attachCustomKeyEventHandler(() => Boolean(session)); // otherwise Tab moves on
  connectButton.onclick = () => connect(false);
  takeOverButton.onclick = () => connect(true);
  disconnectButton.onclick = () => end(session, "Disconnected.");
  show("Not connected.");
}
