package consensus

import (
	"context"
	"net/http"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// refreshTimeout bounds [Membership.RefreshMap]. It is below the second that a client gives to each address.
const refreshTimeout = 500 * time.Millisecond

// RefreshMap returns nil once this monitor has the same map under a name as the leader, or both have none.
//
// A monitor must do that before it says that a map does not exist. It learns of a new map later than the leader, and
// does not notice at once that it is cut off. It asks the leader on behalf of the user of ctx.
func (m *Membership) RefreshMap(ctx context.Context, name string) error {
	ctx, cancel := context.WithTimeout(ctx, refreshTimeout)
	defer cancel()
	canExist := protocol.CheckName("map", name) == nil
	for canExist && !m.Store.IsLeader() && !m.agreesWithLeader(ctx, name) {
		if wake.Sleep(ctx, leaderPollInterval) != nil {
			return problem.RetryLater(problem.NoLeader,
				"%s does not know this map, and reaches no leading monitor to ask whether it exists", m.Name)
		}
	}
	return nil
}

// agreesWithLeader asks another monitor that leads for a map, and reports whether the store has the same.
func (m *Membership) agreesWithLeader(ctx context.Context, name string) bool {
	address := m.Store.leaderAddress()
	if address == "" || m.Store.LeaderName() == m.Name {
		return false
	}
	var view wire.MapView
	err := m.call(ctx, http.MethodGet, address, wire.PathMaps+"/"+name, nil, &view)
	own, ownErr := m.Store.State().MapNamed(name)
	isVisible := ownErr == nil && !own.Hidden
	if code := problem.CodeOf(err); code == problem.NoSuchMap || code == problem.NotFound { // 0.1.0 answers not_found.
		return !isVisible
	}
	return err == nil && isVisible && own.Map == view.Map
}
