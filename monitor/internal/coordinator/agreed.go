package coordinator

import (
	"fmt"
	"maps"
	"slices"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// agreed answers from what the monitors have agreed on, without the rules.
type agreed struct{ registry Registry }

// caughtUp returns true if the registry's state is recent. While this monitor replays its log,
// the state is old, and the rules must not use it.
func (a agreed) caughtUp() bool { return a.registry.Leader() || a.registry.Informed() }

// unsure is why a monitor that has just started cannot say that there is no such map.
const unsure = "this monitor does not know the cluster yet: ask again in a moment"

// MapNamed returns the id of a map.
func (a agreed) MapNamed(name string) (protocol.MapID, error) {
	if rec, err := a.registry.State().MapNamed(name); err == nil {
		return rec.Map, rec.CheckVisible()
	}
	if !a.caughtUp() {
		return 0, problem.Errorf(problem.NoLeader, "%s", unsure)
	}
	rec, err := a.registry.State().MapNamed(name) // it may have caught up since
	if err != nil {
		return 0, protocol.NoMap(name)
	}
	return rec.Map, rec.CheckVisible()
}

// MapName returns the name of a map, and whether there is one. The default map always is.
func (a agreed) MapName(id protocol.MapID) (string, bool) {
	rec, ok := a.registry.State().Maps[id]
	if id == protocol.DefaultMap {
		return protocol.DefaultMapName, true
	}
	return rec.Name, ok
}

// Nodes returns the names of all nodes.
func (a agreed) Nodes() []string { return slices.Sorted(maps.Keys(a.registry.State().Nodes)) }

// Users returns all users.
func (a agreed) Users() wire.Users {
	reg := a.registry.State()
	out := wire.Users{Users: []wire.UserView{}}
	for _, u := range reg.Users.List {
		view := wire.UserView{UserOrder: wire.UserOrder{Name: u.Name, Can: u.Can}, Passwords: len(u.Passwords)}
		if u.Map != nil {
			if view.Map = reg.Maps[*u.Map].Name; view.Map == "" {
				view.Map = fmt.Sprintf("%d (dropped)", *u.Map)
			}
		}
		out.Users = append(out.Users, view)
	}
	return out
}
