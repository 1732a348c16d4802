package redis

import "strings"

// HasCommand reports whether name, in any case, is a supported command. It implements [httpd.RedisProtocol].
func (s *Server) HasCommand(name string) bool { return s.commands[strings.ToLower(name)] != nil }
