package server

import (
	"context"
	"strings"

	"understudy.example/pkg/redis/ascii"
	"understudy.example/pkg/redis/commands"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/transport/access"
)

// MaxClientName limits a connection's name, and its library's name and version, in bytes.
const MaxClientName = 1024

// session is who a connection's client is, and what it has chosen.
type session struct {
	options *Options
	users   *access.Users
	stats   *statistics
	out     *output
	admit   func(context.Context) error // charges the connection to a caller

	ctx          context.Context // identifies the caller, and withdraws its requests if it leaves during an outage
	hasPassword  bool            // the socket requires a password
	loggedIn     bool
	closing      bool // no further commands are read
	isMonitoring bool // it has sent MONITOR
	hasUsedKey   bool // it counts in [Activity.KeyUsers]

	id       int64
	name     string
	library  library
	database executor.Database
	replies  replyMode
	export   exportRequest
	command  *commands.Entry // the one being handled
}

// logIn makes the caller in ctx the connection's owner. It returns nil, or the reply with which to close the connection.
func (s *session) logIn(ctx context.Context) resp.Reply {
	if s.loggedIn {
		return nil
	}
	if s.admit(ctx) != nil {
		s.closing = true
		s.stats.rejectedConnections.Add(1)
		return resp.Failuref(resp.CodeLimit,
			"max number of clients reached: close some, or raise the proxy's --memory and open file limit")
	}

	s.ctx = ctx
	s.loggedIn = true
	return nil
}

// AUTH [username] password
func (s *session) auth(args []string) resp.Reply {
	if len(args) > 3 {
		return resp.ReplySyntaxError
	}
	if rejection := s.checkPassword(args[len(args)-1]); rejection != nil {
		return rejection
	}
	return resp.ReplyOK
}

// checkPassword logs the connection in, or returns an error reply. As in the other protocols, the user name is
// irrelevant, and a socket without a password accepts any.
func (s *session) checkPassword(password string) resp.Reply {
	if !s.hasPassword {
		return nil
	}

	ctx, err := s.users.Login(s.ctx, access.Authorization("default", password))
	if err != nil {
		s.users.AuditDenial(ctx, "AUTH", "map "+s.options.HomeMap, err)
		s.options.OnCommand(true, 0) // The client's commands never arrive, so nothing else would raise an alert.
		s.stats.loginRejections.Add(1)
		return resp.ErrorReply("WRONGPASS " + err.Error())
	}
	return s.logIn(ctx)
}

// HELLO [2|3 [AUTH username password] [SETNAME name]]
func (s *session) hello(args []string) resp.Reply {
	resp3 := s.out.resp3.Load()
	if len(args) > 1 {
		version, ok := resp.ParseInteger(args[1])
		if !ok {
			return resp.Errorf("Protocol version is not an integer or out of range")
		}
		if version != 2 && version != 3 {
			return resp.ErrorReply("NOPROTO unsupported protocol version")
		}
		resp3 = version == 3
	}

	// Parse all options first, so that a rejected command changes nothing.
	var passwords []string
	name := s.name
	for options := args[min(2, len(args)):]; len(options) > 0; {
		switch {
		case ascii.EqualFold(options[0], "AUTH") && len(options) >= 3:
			passwords = append(passwords, options[2])
			options = options[3:]
		case ascii.EqualFold(options[0], "SETNAME") && len(options) >= 2:
			name = options[1]
			if rejection := checkClientName(name); rejection != nil {
				return rejection
			}
			options = options[2:]
		default:
			return resp.Errorf("Syntax error in HELLO option '%.64s'", options[0])
		}
	}

	if len(passwords) > 0 {
		if rejection := s.checkPassword(passwords[len(passwords)-1]); rejection != nil {
			return rejection
		}
	}
	if !s.loggedIn {
		return resp.ErrorReply("NOAUTH HELLO must be called with the client already authenticated, or with the AUTH option")
	}

	s.out.resp3.Store(resp3)
	s.name = name
	return resp.MapReply{
		"server", "redis",
		"version", resp.RedisVersion,
		"proto", 2 + resp.BoolReply(resp3),
		"id", s.id,
		"mode", "standalone",
		"role", "master",
		"modules",
		[]resp.Reply{},
	}
}

func checkClientName(name string) resp.Reply {
	if len(name) > MaxClientName {
		return resp.Failuref(resp.CodeLimit, "client name is too long: %d bytes, limit %d", len(name), MaxClientName)
	}
	if hasSpecialCharacters(name) {
		return resp.Errorf("Client names cannot contain spaces, newlines or special characters.")
	}
	return nil
}

func hasSpecialCharacters(text string) bool {
	return strings.ContainsFunc(text, func(r rune) bool { return r <= ' ' || r > '~' })
}

// QUIT
func (s *session) quit([]string) resp.Reply {
	s.closing = true
	return resp.ReplyOK
}

// CLIENT SETINFO LIB-NAME|LIB-VER value
func (l *library) set(attribute, value string) resp.Reply {
	field := map[string]*string{"LIB-NAME": &l.name, "LIB-VER": &l.version}[ascii.ToUpper(attribute)]
	switch {
	case field == nil:
		return resp.Errorf("Unrecognized option '%.64s'", attribute)
	case hasSpecialCharacters(value):
		return resp.Errorf("%s cannot contain spaces, newlines or special characters.", attribute)
	case len(value) > MaxClientName:
		return resp.Failuref(resp.CodeLimit, "%s is too long: %d bytes, limit %d", attribute, len(value), MaxClientName).Routine()
	}

	*field = value
	return resp.ReplyOK
}
