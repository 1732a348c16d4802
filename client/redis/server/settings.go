package server

import (
	"math"
	"strconv"
	"strings"
	"sync/atomic"

	"understudy.example/client/redis/resp"
)

// maxSlowEntries limits slowlog-max-len, and with it the entries' memory to about 6 MiB.
const maxSlowEntries = 1024

// settings holds what CONFIG SET can change. They apply to one proxy until it restarts. It is safe for concurrent use.
type settings struct {
	idleSeconds atomic.Int64 // timeout; 0 is off
	slowMicros  atomic.Int64 // slowlog-log-slower-than; -1 is off
	slowEntries atomic.Int64 // slowlog-max-len
}

// setting describes one of the [settings]. The defaults are those of Redis.
type setting struct {
	value             *atomic.Int64
	initial, min, max int64
}

func (s *settings) byName() map[string]setting {
	return map[string]setting{
		"timeout":                 {value: &s.idleSeconds, initial: 0, min: 0, max: math.MaxInt32},
		"slowlog-log-slower-than": {value: &s.slowMicros, initial: 10_000, min: -1, max: math.MaxInt64},
		"slowlog-max-len":         {value: &s.slowEntries, initial: 128, min: 0, max: maxSlowEntries},
	}
}

func newSettings() *settings {
	s := new(settings)
	for _, setting := range s.byName() {
		setting.value.Store(setting.initial)
	}
	return s
}

// addTo adds the current values to those of CONFIG GET.
func (s *settings) addTo(values map[string]string) {
	for name, setting := range s.byName() {
		values[name] = strconv.FormatInt(setting.value.Load(), 10)
	}
}

// set changes all the settings in pairs of names and values, or none.
func (s *settings) set(pairs []string) resp.Reply {
	const invalid = "CONFIG SET failed (possibly related to argument '%s') - "

	known := s.byName()
	values := map[string]int64{}
	for ; len(pairs) > 0; pairs = pairs[2:] {
		name := strings.ToLower(pairs[0])
		setting, isKnown := known[name]
		value, isInteger := resp.ParseInteger(pairs[1])
		_, isRepeated := values[name]

		switch {
		case !isKnown: // Clients expect the error of a hosted Redis.
			return resp.Errorf("unknown command 'CONFIG SET': Understudy can set only timeout, slowlog-log-slower-than " +
				"and slowlog-max-len")
		case isRepeated:
			return resp.Errorf(invalid+"duplicate parameter", name)
		case !isInteger:
			return resp.Errorf(invalid+"argument couldn't be parsed into an integer", name)
		case value < setting.min || value > setting.max:
			return resp.Errorf(invalid+"argument must be between %d and %d inclusive", name, setting.min, setting.max)
		}
		values[name] = value
	}

	for name, value := range values {
		known[name].value.Store(value)
	}
	return resp.ReplyOK
}

// changesConfig reports whether args, which invoke CONFIG, need [conn.configure]. Package commands has the other
// subcommands, because a transaction may contain them.
func changesConfig(args []string) bool {
	return len(args) > 1 && (strings.EqualFold(args[1], "SET") || strings.EqualFold(args[1], "RESETSTAT"))
}

// CONFIG SET name value [name value ...]
// CONFIG RESETSTAT
func (c *conn) configure(args []string) resp.Reply {
	isSet := strings.EqualFold(args[1], "SET")
	switch {
	case isSet && len(args) >= 4 && len(args)%2 == 0:
		r := c.server.settings.set(args[2:])
		if c.server.settings.idleSeconds.Load() > 0 {
			c.server.startIdleTimeout()
		}
		return r
	case !isSet && len(args) == 2:
		c.server.stats.reset()
		return resp.ReplyOK
	}
	return resp.WrongArity("config|" + strings.ToLower(args[1]))
}
