package server

import (
	"net/http"
	"slices"

	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// reply answers with the result of get as JSON, or with its error.
func (a *api) reply(get func(http.ResponseWriter, *http.Request) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		v, err := get(w, r)
		a.Done(w, r, v, err)
	}
}

// show answers with the result of get.
func show[A any](a *api, get func() A) http.HandlerFunc {
	return a.reply(func(http.ResponseWriter, *http.Request) (any, error) { return get(), nil })
}

// result answers with the result of get, which may fail.
func result[A any](a *api, get func() (A, error)) http.HandlerFunc {
	return a.reply(func(http.ResponseWriter, *http.Request) (any, error) { return get() })
}

// maps answers with the maps that the user may read.
func (a *api) maps(_ http.ResponseWriter, r *http.Request) (any, error) {
	return slices.DeleteFunc(a.coordinator.Cluster().Maps, func(m wire.MapView) bool { return a.users.MayRead(r.Context(), m.Map) != nil }), nil
}

// oneMap gives the same answer to a user for all maps that it may not read, whether they are there
// or not.
func (a *api) oneMap(_ http.ResponseWriter, r *http.Request) (any, error) {
	name, err := endpoint.Name(r)
	if err != nil {
		return nil, err
	}
	view, err := a.coordinator.MapView(name)
	if err == nil {
		err = protocol.MapConfig{Name: name, Hidden: view.Hidden}.CheckVisible()
	}
	id := view.Map
	if problem.CodeOf(err) == problem.NotFound {
		id = protocol.NoMapID
	}
	if refusal := a.users.MayRead(r.Context(), id); refusal != nil && (err == nil || id == protocol.NoMapID) {
		return nil, refusal
	}
	return view, err
}

// view answers with what the page shows. The leader knows that best. While no leader is known, this
// monitor says what it has heard itself.
func (a *api) view(w http.ResponseWriter, r *http.Request) {
	status := a.coordinator.Cluster()
	if status.Leader != a.Process.Name && status.Leader != "" && r.Header.Get(wire.HeaderForwarded) == "" {
		a.membership.AtLeader(http.HandlerFunc(a.view)).ServeHTTP(w, r)
		return
	}
	may := page.RightsOf(r.Context(), a.users)
	v := page.NewView(a.Process.Name, status, may)
	if may.All { // the requests are those to all maps
		v.Hour = a.requests.summary()
	}
	a.Answer(w, r, http.StatusOK, v)
}
