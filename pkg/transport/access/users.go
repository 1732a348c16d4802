package access

import (
	"context"
	"crypto/subtle"
	"sync"
	"sync/atomic"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Users decides what users may do, by the newest list that this process has heard. When a list
// takes something away, the requests end that rest on it. The zero value has no list yet. The
// methods may be called concurrently.
type Users struct {
	table atomic.Pointer[table] // nil: no list

	mu    sync.Mutex // guards under
	under map[*underWay]struct{}
}

// table is a list of users. It is replaced, never modified.
type table struct {
	protocol.Users
	byName map[string]*protocol.User
	byKey  map[string]string // names, by the credentials of public keys
}

// underWay is a request that a change of the users can end.
type underWay struct {
	user user
	need need
	end  context.CancelFunc
}

// need is the right that a request needs.
type need struct {
	right protocol.Right  // empty: any
	on    *protocol.MapID // nil: all maps
}

// Set replaces the list. It ends the requests that are not allowed any more.
//
// Version 0 is no list: either nobody has added a user yet, or the registry was lost and its users
// are still to come from the nodes. So those who log in are told to try again.
func (u *Users) Set(l protocol.Users) {
	if u.List().Version == l.Version {
		return
	}
	var t *table
	if l.Version > 0 {
		t = &table{Users: l, byName: make(map[string]*protocol.User, len(l.List)), byKey: map[string]string{}}
		for i := range l.List {
			t.byName[l.List[i].Name] = &l.List[i]
			for _, c := range l.List[i].Passwords {
				if IsKey(c) {
					t.byKey[string(c)] = l.List[i].Name
				}
			}
		}
	}
	u.table.Store(t)
	u.mu.Lock()
	defer u.mu.Unlock()
	for r := range u.under {
		if t.check(r.user, r.need) != nil {
			r.end()
		}
	}
}

// List returns the list. It must not be modified.
func (u *Users) List() protocol.Users {
	if t := u.table.Load(); t != nil {
		return t.Users
	}
	return protocol.Users{}
}

// Login adds the user to the context who has sent a password. authorization is the header of that
// name: Basic, Bearer, or a password alone, as clients of etcd send it.
func (u *Users) Login(ctx context.Context, authorization string) (context.Context, error) {
	name, password := credentials(authorization)
	if name == "" {
		return ctx, problem.Errorf(problem.Unauthenticated, "this process does not know who you are: send the name and password of a user, or use the cluster's secret file")
	}
	t := u.table.Load()
	if t == nil {
		return ctx, errNoList()
	}
	sent := user{name, hashOf(password)}
	if known := t.byName[name]; known == nil || !has(known, sent.password) {
		return ctx, errWrong()
	}
	return context.WithValue(ctx, userKey{}, sent), nil
}

// LoginByKey adds the user to the context whose certificate the peer has shown.
func (u *Users) LoginByKey(ctx context.Context) (context.Context, error) {
	t := u.table.Load()
	if t == nil {
		return ctx, errNoList()
	}
	key := PeerOf(ctx).Key
	name, ok := t.byKey[key]
	if !ok {
		return ctx, problem.Errorf(problem.Unauthenticated, "the certificate belongs to no user: client -add-user NAME -cert DIR makes one")
	}
	return context.WithValue(ctx, userKey{}, user{name, []byte(key)}), nil
}

// Enter lets the request of ctx read a map or write to it, until leave is called. The returned
// context ends when its user loses that right. A nil u allows everything, for tests.
func (u *Users) Enter(ctx context.Context, id protocol.MapID, write bool) (_ context.Context, leave func(), err error) {
	right := protocol.MayRead
	if write {
		right = protocol.MayWrite
	}
	// enter checks this too. Here it spares the requests of root an allocation.
	if u == nil || userOf(ctx).name == protocol.RootUser {
		return ctx, stay, nil
	}
	return u.enter(ctx, need{right, new(id)})
}

func (u *Users) enter(ctx context.Context, n need) (context.Context, func(), error) {
	who := userOf(ctx)
	if who.name == protocol.RootUser || u == nil {
		return ctx, stay, nil
	}
	ctx, end := context.WithCancel(ctx)
	r := &underWay{who, n, end}
	u.mu.Lock()
	if u.under == nil {
		u.under = map[*underWay]struct{}{}
	}
	u.under[r] = struct{}{}
	u.mu.Unlock()
	leave := func() {
		u.mu.Lock()
		delete(u.under, r)
		u.mu.Unlock()
		end()
	}
	// Only now: a list that comes after this check finds the request.
	if err := u.check(ctx, n); err != nil {
		leave()
		return ctx, stay, err
	}
	return ctx, leave, nil
}

// stay is for requests that end by themselves alone.
func stay() {}

// MayRead returns why the user of ctx may not read a map, or nil.
func (u *Users) MayRead(ctx context.Context, id protocol.MapID) error {
	return u.check(ctx, need{protocol.MayRead, &id})
}

// MayWrite returns why the user of ctx may not write to a map, or nil.
func (u *Users) MayWrite(ctx context.Context, id protocol.MapID) error {
	return u.check(ctx, need{protocol.MayWrite, &id})
}

// MayReadAll returns why the user of ctx may not read all maps, or nil.
func (u *Users) MayReadAll(ctx context.Context) error {
	return u.check(ctx, need{right: protocol.MayRead})
}

// MayOrder returns why the user of ctx may not give orders, or nil.
func (u *Users) MayOrder(ctx context.Context) error {
	return u.check(ctx, need{right: protocol.MayAdmin})
}

func (u *Users) check(ctx context.Context, n need) error {
	if who := userOf(ctx); who.name != protocol.RootUser && u != nil {
		return u.table.Load().check(who, n)
	}
	return nil
}

// check returns why a user may not do something, or nil.
func (t *table) check(who user, n need) error {
	switch {
	case who.name == "":
		return problem.Errorf(problem.Forbidden, "the request of another process of the cluster names no user")
	case t == nil:
		return errNoList()
	}
	switch u := t.byName[who.name]; {
	case u == nil:
		return problem.Errorf(problem.Forbidden, "there is no user %s any more", who.name)
	case who.password != nil && !has(u, who.password):
		return errWrong()
	case n.right == "" || u.May(n.right, n.on):
		return nil
	case n.right == protocol.MayAdmin:
		return problem.Errorf(problem.Forbidden, "user %s needs the right admin for this", who.name)
	case n.on == nil:
		return problem.Errorf(problem.Forbidden, "user %s needs the right %s for all maps", who.name, n.right)
	}
	return problem.Errorf(problem.Forbidden, "user %s needs the right %s for this map", who.name, n.right)
}

func has(u *protocol.User, password []byte) bool {
	for _, valid := range u.Passwords {
		if subtle.ConstantTimeCompare(valid, password) == 1 {
			return true
		}
	}
	return false
}

// errWrong does not tell whether there is such a user.
func errWrong() error {
	return problem.Errorf(problem.Unauthenticated, "the name or the password is wrong, or not valid any more")
}

// errNoList is the error of a process that has just started, among others.
func errNoList() error {
	return problem.RetryLater(problem.NoPrimary, "this process knows no users yet: ask again in a moment, or add one with client -add-user")
}
