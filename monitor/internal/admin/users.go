package admin

import (
	"context"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// setUser adds a user or changes an existing user's permissions.
func setUser(ctx context.Context, req *request, msg wire.NewUser) (any, error) {
	if err := protocol.CheckUser(msg.Name, msg.Permission, msg.Map != ""); err != nil {
		return nil, err
	}
	reg := req.Store.State()
	exists := slices.ContainsFunc(reg.Users.List, func(u protocol.User) bool { return u.Name == msg.Name })
	if exists && msg.Key != nil {
		return nil, problem.Errorf(problem.StaleVersion,
			"user %s already exists: to add a certificate, use understudy user rotate %s --cert DIR",
			msg.Name, msg.Name)
	}
	change := registry.ChangeUser{Op: registry.UserSet, Name: msg.Name, Permission: msg.Permission, Password: msg.Key}
	if msg.Map != "" {
		cfg, err := reg.MapByName(msg.Map)
		if err != nil {
			return nil, err
		}
		change.Map = &cfg.Map
	}
	return req.changeUser(ctx, change)
}

// userAction returns a handler that applies the given change to the user named in the path.
func userAction(do registry.UserOp) func(context.Context, *request, wire.Login) (any, error) {
	return func(ctx context.Context, req *request, login wire.Login) (any, error) {
		return req.changeUser(ctx, registry.ChangeUser{Op: do, Name: req.name, Password: login.Key})
	}
}

// changeUser applies a user change and waits for it to reach the nodes, which could otherwise reject a new user or
// serve a removed user. If the change requires a password and includes no certificate key, a password is generated. It
// appears only in the response; the registry stores its hash.
func (r *request) changeUser(ctx context.Context, change registry.ChangeUser) (any, error) {
	change.By = r.operator
	var password string
	if change.Password != nil && !access.IsKey(change.Password) {
		return nil, problem.Errorf(problem.BadRequest, "invalid certificate key: use understudy user add --cert")
	}
	if change.Password == nil && (change.Op == registry.UserSet || change.Op == registry.UserNewPassword) {
		password, change.Password = access.NewPassword(change.Name)
	}
	reg, err := r.apply(ctx, registry.Command{ChangeUser: &change})
	if err != nil {
		return nil, err
	}
	out := wire.UserResponse{Name: change.Name}
	// A permissions change keeps the existing password, in which case the generated password is not returned.
	isNew := func(hash []byte) bool { return string(hash) == string(change.Password) }
	for _, u := range reg.Users.List {
		if u.Name == change.Name && slices.ContainsFunc(u.Passwords, isNew) {
			out.Password = password
		}
	}
	r.await(ctx, func(m *failover.Monitor, _ time.Time) (settled bool) {
		out.Unconfirmed, settled = nodesWithOldUsers(m.Nodes(), reg.Users.Version)
		return settled
	})
	return out, nil
}

// nodesWithOldUsers returns the nodes that have not yet received this version of the user list. settled reports whether
// all of them are down, meaning that there is nothing to wait for.
func nodesWithOldUsers(nodes []failover.NodeState, version protocol.Version) (lagging []string, settled bool) {
	settled = true
	for _, n := range nodes {
		if !n.Entry.Removed && n.Report.UsersVersion < version {
			lagging = append(lagging, n.Entry.Name)
			settled = settled && n.Down
		}
	}
	return lagging, settled
}
