package proxysetup

import (
	"cmp"
	"context"
	"crypto/rand"
	"net/http"
	"slices"
	"strings"

	"github.com/rs/zerolog"

	"understudy.example/client/internal/admin"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// This file gives a named application's proxy its map and login. Each machine has a user of its own, because the cluster
// stores only hashes, so a shared password would have to be copied between the machines.

// accessPlan lists what the proxy lacks in the cluster.
type accessPlan struct {
	createMap  bool
	removeUser bool // the user exists, but this machine has no working login for it
	addUser    bool

	status wire.Cluster // before any change
}

// machineUser returns the name of this machine's user.
func (p *session) machineUser() string {
	if p.installed != nil && proxyunit.IsUser(p.installed.User, p.Name, p.member.Name()) {
		return p.installed.User
	}
	return proxyunit.User(p.Name, p.member.Name())
}

// draftLogin returns the parts of the login that do not depend on the cluster. An installed proxy keeps its map.
func (p *session) draftLogin() *secure.LoginFile {
	login := secure.LoginFile{Map: p.Name}
	if p.installed != nil {
		login = *p.installed
	}

	login.Proxy.Port = cmp.Or(login.Proxy.Port, DerivedPort(p.Name))
	login.Proxy.Password = cmp.Or(p.Password, login.Proxy.Password, rand.Text())
	return &login
}

// planAccess refreshes p.Login, and decides what to create in the cluster. It changes nothing, and fails during an outage.
func (p *session) planAccess(ctx context.Context) error {
	status, err := p.refreshLogin(ctx)
	if err != nil {
		return err
	}
	client := p.member.Client()
	defer client.Close()

	// The monitors would accept changes even while no node is serving.
	p.access.status = status
	probed := p.mapName()
	p.access.createMap = !slices.ContainsFunc(status.Maps, func(m wire.MapStatus) bool { return m.Name == probed })
	if p.access.createMap {
		probed = protocol.DefaultMapName
	}
	if err := client.TryRead(ctx, probed); err != nil {
		return err
	}

	users, err := client.Users(ctx)
	if err != nil {
		return err
	}

	// A machine that was built from another's snapshot has that machine's login. The cluster accepts it, but the proxy would
	// take its machine for a clone. The other node keeps its user.
	isOwnerOfLogin := func(n wire.NodeStatus) bool { return proxyunit.IsUser(p.Login.User, p.Name, n.Name) }
	if p.Login.User != p.machineUser() && slices.ContainsFunc(status.Nodes, isOwnerOfLogin) {
		p.Printf("replacing the login of %s, which belongs to another machine", p.Login.User)
		return p.planUser(status, users.Users)
	}

	works, err := p.hasWorkingLogin(ctx, users.Users)
	if err != nil || works {
		return err
	}
	return p.planUser(status, users.Users)
}

// refreshLogin gives p.Login the cluster's current addresses and certificates, and returns the cluster's status.
func (p *session) refreshLogin(ctx context.Context) (wire.Cluster, error) {
	status, authority, err := p.member.Connect(ctx)
	if err != nil {
		return wire.Cluster{}, err
	}
	current, err := admin.NewLoginFile(status, authority)
	if err != nil {
		return wire.Cluster{}, err
	}

	p.Login.Monitors = current.Monitors
	p.Login.Nodes = current.Nodes
	p.Login.Authority = current.Authority
	return status, nil
}

// hasWorkingLogin reports whether the refreshed login can read its map. It returns false only if the login is missing or
// rejected, and an error for any other failure.
func (p *session) hasWorkingLogin(ctx context.Context, users []wire.UserStatus) (bool, error) {
	// Trying is not enough, because a cluster without users responds to any login as if it were still starting.
	if p.installed == nil || !slices.ContainsFunc(users, func(u wire.UserStatus) bool { return u.Name == p.Login.User }) {
		return false, nil
	}

	client, err := p.loginClient(p.Login.Monitors...)
	if err != nil {
		return false, err
	}
	defer client.Close()

	err = client.TryRead(ctx, p.mapName())
	code := problem.CodeOf(err)
	// A grant does not outlive its map. The grants of an operator's own user are left to the operator.
	hasLostMap := (code == problem.Forbidden || code == problem.NoSuchMap) && p.Login.User == p.machineUser()
	if code == problem.Unauthenticated || hasLostMap {
		return false, nil
	}
	return err == nil, err
}

// loginClient returns a client that authenticates with p.Login. The caller must close it.
func (p *session) loginClient(addresses ...string) (*admin.Client, error) {
	login, err := secure.NewLogin(secure.Credentials{Login: p.Login}, p.machine.Dial, zerolog.Nop())
	if err != nil {
		return nil, err
	}
	return admin.New(admin.Options{
		Monitors:      addresses,
		Timeout:       proxyTimeout,
		Dial:          login.Dial,
		Authorization: login.Authorization,
		Notify:        func(string) {},
	}), nil
}

// planUser plans to create this machine's user, unless that would take something away from someone else.
func (p *session) planUser(status wire.Cluster, users []wire.UserStatus) error {
	name := p.machineUser()
	p.Login.User = name
	p.Login.Password = ""
	p.access.addUser = true

	if p.installed != nil && p.installed.User != name && !isSameCluster(p.installed, p.Login) {
		return host.Reject("%s has the login of another cluster: choose another name, or delete %s to replace it",
			p.instance.Service(), p.instance.ConfigFile("login"))
	}

	isReadOnly := func(u wire.UserStatus) bool {
		canWrite := func(g protocol.GrantStatus) bool { return g.Permission != protocol.PermRead }
		return u.Name == p.installed.User && u.Name != name && !slices.ContainsFunc(u.Grants, canWrite)
	}
	if p.installed != nil && slices.ContainsFunc(users, isReadOnly) {
		return host.Reject("%s has the login of the read-only user %s, and this command would give it write access: "+
			"run understudy proxy --install --login FILE with that user's current login file", p.instance.Service(), p.installed.User)
	}

	// A proxy that was installed with a login file keeps its map, so this machine would get different keys.
	isOldUser := func(u wire.UserStatus) bool { return u.Name == p.Name }
	if p.installed == nil && p.access.createMap && p.flag("map") == "" && slices.ContainsFunc(users, isOldUser) {
		return host.Reject("user %[1]s exists, so this application may already keep its keys in another map: "+
			"name that map with --map, or add --map %[1]s to create an empty one", p.Name)
	}

	i := slices.IndexFunc(users, func(u wire.UserStatus) bool { return u.Name == name })
	if i < 0 {
		return nil
	}
	if grants := users[i].Grants; len(grants) != 1 || grants[0].NamedGrant != p.userRequest().Grant() {
		return host.Reject("user %[1]s exists with other grants than write on map %[2]s: choose another name for the application, "+
			"or run understudy user remove %[1]s", name, p.mapName())
	}

	if err := p.member.CheckOwnsName(status); err != nil {
		return err
	}
	p.access.removeUser = true
	return nil
}

func (p *session) userRequest() wire.UserRequest {
	return wire.UserRequest{Name: p.Login.User, Permission: protocol.PermWrite, Map: p.mapName()}
}

// createAccess applies p.access, and stores a new user's password in p.Login.
func (p *session) createAccess(ctx context.Context) error {
	if !p.access.addUser {
		return nil
	}
	client := p.member.Client()
	defer client.Close()

	if p.access.createMap {
		if err := createMap(ctx, client, p.mapName()); err != nil {
			return err
		}
	}
	if p.access.removeUser {
		path := wire.PathUsers + "/" + p.Login.User
		if _, err := admin.Send[wire.UserResponse](ctx, client, http.MethodDelete, path, nil); err != nil {
			return err
		}
		p.Printf("revoked the access of the previous installation under this machine's name")
	}

	user := wire.NewUser{UserRequest: p.userRequest()}
	p.Login.Password, user.PasswordHash = access.NewPassword(user.Name)
	_, err := admin.Send[wire.UserResponse](ctx, client, http.MethodPost, wire.PathUsers, user)
	return err
}

// describeMap tells the operator whether the application finds its data, and what could take its memory.
func (p *session) describeMap() {
	status, name := p.access.status, p.mapName()
	unlimited := status.UnlimitedMaps()
	others := slices.DeleteFunc(slices.Clone(status.Maps), func(m wire.MapStatus) bool { return m.Name == name })

	if i := slices.IndexFunc(status.Maps, func(m wire.MapStatus) bool { return m.Name == name }); i >= 0 {
		p.Printf("found map %s, keys: %d", name, status.Maps[i].Size.ClientKeys())
	} else {
		p.Printf("created the empty map %s", name)
		unlimited = append(unlimited, name)
	}

	if len(unlimited) > 0 && slices.ContainsFunc(others, wire.MapStatus.IsApplication) {
		p.Printf("an application without a limit can take the memory of the others: %s. "+
			"Set one with understudy map set NAME --limit SIZE", strings.Join(unlimited, ", "))
	}
}

// createMap creates a map, and also succeeds if another machine does so first.
func createMap(ctx context.Context, client *admin.Client, name string) error {
	_, createErr := admin.Send[wire.MapResponse](ctx, client, http.MethodPost, wire.PathMaps, wire.MapRequest{Name: name})
	if createErr == nil {
		return nil
	}
	if _, err := client.Map(ctx, name); err != nil {
		return createErr
	}
	return nil
}
