package admin

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"slices"
	"time"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// addUser adds a user. It never changes an existing one.
func addUser(ctx context.Context, req *request, msg wire.NewUser) (any, error) {
	if err := cmp.Or(protocol.CheckUserName(msg.Name), msg.Grant().Check()); err != nil {
		return nil, err
	}

	if msg.PasswordHash != nil && (len(msg.PasswordHash) != sha256.Size || msg.Key != nil) {
		return nil, problem.Errorf(problem.BadRequest, "password_hash must be a SHA-256 hash, and cannot be combined with key")
	}

	change := registry.ChangeUser{Op: registry.UserAdd, Name: msg.Name, Grant: msg.Grant(), Password: msg.PasswordHash}
	return req.changeUser(ctx, change, msg.Login)
}

func grantAccess(ctx context.Context, req *request, msg wire.GrantRequest) (any, error) {
	return req.changeGrant(ctx, registry.UserGrant, msg.Permission)
}

func revokeAccess(ctx context.Context, req *request, _ struct{}) (any, error) {
	return req.changeGrant(ctx, registry.UserRevoke, "")
}

// changeGrant sets or revokes the grant named in the path, and waits for the change to reach the nodes.
func (r *request) changeGrant(ctx context.Context, op registry.UserOp, permission protocol.Permission) (any, error) {
	mapName, err := endpoint.PathParam(r.r, "map")
	if err != nil {
		return nil, err
	}
	r.params.Map = mapName

	before := r.Store.State().Grants(r.name)
	reg, err := r.apply(ctx, registry.Command{ChangeUser: &registry.ChangeUser{
		Op: op, Name: r.name, By: r.operator, Grant: protocol.NamedGrant{Permission: permission, Map: mapName},
	}})
	if err != nil {
		return nil, err
	}

	unconfirmed := r.awaitUsers(ctx, reg.Users.Version)
	return wire.GrantResponse{Name: r.name, Before: before, After: reg.Grants(r.name), Unconfirmed: unconfirmed}, nil
}

// userAction returns a handler that applies the given change to the user named in the path.
func userAction(do registry.UserOp) func(context.Context, *request, wire.Login) (any, error) {
	return func(ctx context.Context, req *request, login wire.Login) (any, error) {
		return req.changeUser(ctx, registry.ChangeUser{Op: do, Name: req.name}, login)
	}
}

// changeUser applies a user change and waits for it to reach the nodes, which could otherwise reject a new user or
// serve a removed user. If the change requires a credential and the caller supplied none, a password is generated. It
// appears only in the response; the registry stores its hash.
func (r *request) changeUser(ctx context.Context, change registry.ChangeUser, login wire.Login) (any, error) {
	change.By = r.operator
	if login.Key != nil {
		if !access.IsKey(login.Key) {
			return nil, problem.Errorf(problem.BadRequest, "invalid certificate key: use understudy user add --cert")
		}
		change.Password = login.Key
	}

	out := wire.UserResponse{Name: change.Name}
	if change.Password == nil && (change.Op == registry.UserAdd || change.Op == registry.UserNewPassword) {
		out.Password, change.Password = access.NewPassword(change.Name)
	}

	reg, err := r.apply(ctx, registry.Command{ChangeUser: &change})
	if err != nil {
		return nil, err
	}

	// Adding an existing user keeps its credentials. Checking the result also covers a concurrent addition.
	if change.Op == registry.UserAdd && !hasCredential(reg.Users, change.Name, change.Password) {
		switch {
		case login.Key != nil:
			return nil, problem.Errorf(problem.StaleVersion,
				"user %s already exists: to add a certificate, use understudy user rotate %[1]s --cert DIR", change.Name)
		case out.Password == "":
			return nil, problem.Errorf(problem.StaleVersion,
				"user %s already exists with a different password: to replace it, use understudy user rotate %[1]s", change.Name)
		}
		out.Password = ""
	}

	out.Unconfirmed = r.awaitUsers(ctx, reg.Users.Version)
	return out, nil
}

func hasCredential(users protocol.Users, name string, credential []byte) bool {
	i, ok := users.Find(name)
	return ok && slices.ContainsFunc(users.List[i].Passwords, func(c []byte) bool { return bytes.Equal(c, credential) })
}

// awaitUsers waits for a version of the user list to reach the nodes, and returns those that did not confirm it.
func (r *request) awaitUsers(ctx context.Context, version protocol.Version) (unconfirmed []string) {
	r.await(ctx, func(m *failover.Monitor, _ time.Time) (settled bool) {
		unconfirmed, settled = nodesWithOldUsers(m.Nodes(), version)
		return settled
	})
	return unconfirmed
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
