package wire

import "understudy.example/pkg/protocol"

// PathUsers is the path of the users: GET answers with [Users], POST takes a [NewUser]. Below it,
// DELETE with a name removes a user. With a name and PathPassword, POST takes a [Login] and makes a second password,
// and DELETE ends the older one.
const (
	PathUsers    = "/v1/users"
	PathPassword = "/password"
)

// UserOrder adds a user, or gives another one other rights.
type UserOrder struct {
	Name string         `json:"name"`
	Can  protocol.Right `json:"can"`
	Map  string         `json:"map,omitempty"` // the map's name; empty: all maps
}

// NewUser is a [UserOrder] with what the user logs in with, if it is a new one.
type NewUser struct {
	UserOrder
	Login
}

// Login is with what a new user logs in, or a user from now on, too.
type Login struct {
	// Key is what access.KeyCredential returns for the public key of a certificate. Without one, the
	// answer has a new password.
	Key []byte `json:"key,omitempty"`
}

// Users are all users, by name.
type Users struct {
	Users []UserView `json:"users"`
}

// UserView is a user without its passwords.
type UserView struct {
	UserOrder
	Passwords int `json:"passwords"` // how many are valid
}

// UserChanged answers a change of a user.
type UserChanged struct {
	Name string `json:"name"`
	// Password is a new one. It is stored nowhere.
	Password string `json:"password,omitempty"`
	// Unconfirmed are the nodes that have not confirmed the change yet. If a monitor reaches
	// them, they follow within a second.
	Unconfirmed []string `json:"unconfirmed,omitempty"`
}
