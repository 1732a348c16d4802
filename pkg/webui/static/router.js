// The route is kept in the URL's fragment, as in #/keys?map=default&prefix=config/. The server therefore needs no
// routes, and links keep the path, which contains the token of "understudy cluster ui".

const views = ["overview", "applications", "keys", "nodes", "events"];

// currentRoute returns the view and the parameters in the URL. An unknown view selects the overview.
export function currentRoute() {
  const [, name, query] = location.hash.match(/^#\/(\w+)\??(.*)/) ?? [];
  return { name: views.includes(name) ? name : "overview", params: new URLSearchParams(query) };
}

// routeHash returns the fragment for a view, omitting empty parameters.
export function routeHash(name, params) {
  const query = new URLSearchParams(Object.entries(params).filter(([, value]) => value));
  if (query.size === 0) return `#/${name}`;
  return `#/${name}?${query.toString().replaceAll("%2F", "/").replaceAll("%3A", ":")}`;
}

// startRouter displays the current view and calls onChange, immediately and after every navigation.
export function startRouter(onChange) {
  let previous;

  function navigate() {
    const { name } = currentRoute();
    for (const section of document.querySelectorAll("[data-view]")) section.hidden = section.dataset.view !== name;
    for (const view of views) document.getElementById(`nav-${view}`).ariaCurrent = view === name ? "page" : null;

    if (name !== previous) scrollTo(0, 0);
    previous = name;
    onChange();
  }

  history.scrollRestoration = "manual"; // The browser would override the key list's own; see ListPosition.
  addEventListener("hashchange", navigate);
  navigate();
}
