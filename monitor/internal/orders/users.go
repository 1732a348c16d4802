package orders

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

// usersTimeout bounds the wait for the nodes to know a change of the users.
const usersTimeout = time.Second

// setUser adds a user, or gives another one other rights.
func setUser(ctx context.Context, o *order, c wire.NewUser) (any, error) {
	if err := protocol.CheckUser(c.Name, c.Can, c.Map != ""); err != nil {
		return nil, err
	}
	reg := o.Registry.State()
	if there := slices.ContainsFunc(reg.Users.List, func(u protocol.User) bool { return u.Name == c.Name }); there && c.Key != nil {
		return nil, problem.Errorf(problem.StaleVersion, "there is a user %s: to give it a certificate, too, use client -new-password %s -cert DIR", c.Name, c.Name)
	}
	change := registry.ChangeUser{Do: registry.UserSet, Name: c.Name, Can: c.Can, Password: c.Key}
	if c.Map != "" {
		rec, err := reg.MapNamed(c.Map)
		if err != nil {
			return nil, err
		}
		change.Map = &rec.Map
	}
	return o.changeUser(ctx, change)
}

// changeUser changes the passwords of a user, or removes it.
func changeUser(do registry.UserChange) func(context.Context, *order, wire.Login) (any, error) {
	return func(ctx context.Context, o *order, login wire.Login) (any, error) {
		return o.changeUser(ctx, registry.ChangeUser{Do: do, Name: o.name, Password: login.Key})
	}
}

// changeUser changes the users, and waits until the nodes know it: before that, they could refuse a
// new user and answer a removed one. The answer has a new password, which is stored nowhere.
func (o *order) changeUser(ctx context.Context, change registry.ChangeUser) (any, error) {
	change.By = o.by
	var password string
	if change.Password != nil && !access.IsKey(change.Password) {
		return nil, problem.Errorf(problem.BadRequest, "the key is not what client -cert sends for a certificate")
	}
	if change.Password == nil && (change.Do == registry.UserSet || change.Do == registry.UserNewPassword) {
		password, change.Password = access.NewPassword(change.Name)
	}
	reg, err := o.apply(ctx, registry.Command{ChangeUser: &change})
	if err != nil {
		return nil, err
	}
	out := wire.UserChanged{Name: change.Name}
	for _, u := range reg.Users.List {
		if u.Name == change.Name && slices.ContainsFunc(u.Passwords, func(p []byte) bool { return string(p) == string(change.Password) }) {
			out.Password = password // a user that was there keeps its own
		}
	}
	o.await(ctx, usersTimeout, func(m *failover.Monitor, _ time.Time) (known bool) {
		out.Unconfirmed, known = withoutUsers(m.Nodes(), reg.Users.Version)
		return known
	})
	return out, nil
}

// withoutUsers returns the nodes that do not have a list of users yet, and whether all nodes have it
// that are up.
func withoutUsers(nodes []failover.NodeState, version protocol.Version) (behind []string, known bool) {
	known = true
	for _, n := range nodes {
		if !n.Entry.Removed && n.Report.UsersVersion < version {
			behind = append(behind, n.Entry.Name)
			known = known && n.Down
		}
	}
	return behind, known
}
