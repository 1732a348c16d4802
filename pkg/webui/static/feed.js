// The feed polls the cluster status every second, and immediately after an event.

const pollInterval = 1000; // ms
const pollTimeout = 2500; // ms
const debounce = 40; // ms: events arrive in bursts
const minInterval = 250; // ms: minimum between two polls

// subscribe calls handlers.onStatus with each status, handlers.onEvent with each event of the cluster, and
// handlers.onError with an error message while polling fails. It returns a function that replays all events.
export function subscribe(handlers) {
  let timer;
  let inFlight = false;
  let urgent = false;
  let startedAt = 0;
  let lastEventId = 0;
  let stream;
  let failures = 0;

  function schedule() {
    clearTimeout(timer);
    if (!inFlight && !document.hidden) {
      timer = setTimeout(poll, urgent ? Math.max(debounce, startedAt + minInterval - performance.now()) : pollInterval);
    }
  }

  async function poll() {
    inFlight = true;
    urgent = false;
    startedAt = performance.now();

    const response = await request("/page/view", pollTimeout).catch((e) => {
      // One rejection is normal while the monitors elect a leader.
      if (++failures > 1 || !e.rejected) handlers.onError(e.message, e.rejected);
    });
    inFlight = false;
    schedule();
    if (!response) return;

    if (failures) connect(); // An event stream has no timeout, and hangs if its server has lost power.
    failures = 0;

    // Nodes and followers relay the status that the leader reports.
    const { body: status, headers } = response;
    const viaNode = headers.get("Understudy-Node");
    const serverName = viaNode ?? headers.get("Understudy-Via-Monitor") ?? status.reporter;
    handlers.onStatus({ ...status, server: { name: serverName, isMonitor: !viaNode } });
  }

  function connect() {
    stream?.close();
    if (document.hidden) return;

    stream = new EventSource(apiURL(`/v1/events?since=${lastEventId}`));
    for (const name of ["primary", "history"]) {
      stream.addEventListener(name, (e) => {
        lastEventId = Number(e.lastEventId) || lastEventId;
        handlers.onEvent(name, JSON.parse(e.data));
        if (urgent) return;
        urgent = true;
        schedule();
      });
    }

    stream.onerror = () => {
      stream.close();
      setTimeout(connect, pollInterval);
    };
  }

  // A hidden tab closes its stream, because browsers allow only six connections per host and each
  // stream uses one.
  function onVisibilityChange() {
    urgent = true;
    connect();
    schedule();
  }

  document.addEventListener("visibilitychange", onVisibilityChange);
  onVisibilityChange();
  return () => {
    lastEventId = 0;
    connect();
  };
}

// apiURL returns a URL without any credentials in the current URL, because fetch rejects those.
// It keeps the current path, which contains the token of understudy cluster ui.
export const apiURL = (path) => location.origin + location.pathname.replace(/\/$/, "") + path;

// isDirect is false behind understudy cluster ui. The browser then has no credentials for other processes.
export const isDirect = location.pathname === "/";

// fetchJSON reads JSON. A failure carries the server's message and code; rejected means that nothing was changed.
export const fetchJSON = async (path, timeout, options) => (await request(path, timeout, options)).body;

async function request(path, timeout, options) {
  const response = await fetch(apiURL(path), { cache: "no-store", signal: AbortSignal.timeout(timeout), ...options });
  const body = await response.json().catch((e) => {
    if (response.ok && e.name !== "SyntaxError") throw e; // the body was truncated, not empty
    return {};
  });

  if (response.ok) return { body, headers: response.headers };
  throw Object.assign(new Error(body.detail ?? `unexpected HTTP status ${response.status}`), {
    rejected: !["outcome_unknown", "lease_not_found"].includes(body.code),
    code: body.code,
  });
}
