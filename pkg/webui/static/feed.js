// The feed polls the cluster status every second, and immediately after an event.

const pollInterval = 1000, pollTimeout = 2500; // ms
const debounce = 40; // ms: events arrive in bursts
const minInterval = 250; // ms: minimum between two polls

// subscribe calls handlers.view with each view, handlers.event with each event of the cluster, and handlers.lost with
// an error message while polling fails. It returns a function that replays all events.
export function subscribe(handlers) {
  let timer, reading = false, urgent = false, began = 0, last = 0, stream, failed = 0;

  function schedule() {
    clearTimeout(timer);
    if (!reading && !document.hidden) timer = setTimeout(read, urgent ? Math.max(debounce, began + minInterval - performance.now()) : pollInterval);
  }

  async function read() {
    reading = true;
    urgent = false;
    began = performance.now();
    const view = await get("/page/view", pollTimeout).catch((e) => {
      // One rejection is normal while the monitors elect a leader.
      if (++failed > 1 || !e.rejected) handlers.lost(e.message, e.rejected);
    });
    reading = false;
    schedule();
    if (!view) return;
    if (failed) listen(); // An event stream has no timeout, and hangs if its server has lost power.
    failed = 0;
    handlers.view(view);
  }

  function listen() {
    stream?.close();
    if (document.hidden) return;
    stream = new EventSource(here(`/v1/events?since=${last}`));
    for (const name of ["primary", "history"]) {
      stream.addEventListener(name, (e) => {
        last = Number(e.lastEventId) || last;
        handlers.event(name, JSON.parse(e.data));
        if (urgent) return;
        urgent = true;
        schedule();
      });
    }
    stream.onerror = () => {
      stream.close();
      setTimeout(listen, pollInterval);
    };
  }

  // A hidden tab closes its stream, because browsers allow only six connections per host and each
  // stream uses one.
  function visible() {
    urgent = true;
    listen();
    schedule();
  }
  document.addEventListener("visibilitychange", visible);
  visible();
  return () => { last = 0; listen(); };
}

// here returns a URL without any credentials in the current URL, because fetch rejects those.
// It keeps the current path, which contains the token of understudy cluster ui.
export const here = (path) => location.origin + location.pathname.replace(/\/$/, "") + path;

// direct is false behind understudy cluster ui. The browser then has no credentials for other processes.
export const direct = location.pathname === "/";

// get reads JSON. A failure carries the server's message and code; rejected means that nothing was changed.
export async function get(path, timeout, options) {
  const response = await fetch(here(path), { cache: "no-store", signal: AbortSignal.timeout(timeout), ...options });
  const body = await response.json().catch((e) => {
    if (response.ok && e.name !== "SyntaxError") throw e; // the body was truncated, not empty
    return {};
  });
  if (response.ok) return body;
  throw Object.assign(new Error(body.detail ?? `unexpected HTTP status ${response.status}`), { rejected: !["outcome_unknown", "lease_not_found"].includes(body.code), code: body.code });
}
