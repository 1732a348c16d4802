package commands_test

import (
	"testing"

	"understudy.example/client/redis/redistest"
)

// A library tries a command or an option, and takes any error but that of Redis 7.2 as proof that it exists.
func TestLaterFeatures_GetErrorsOfRedis72(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			HEXPIRE h 1 FIELDS 1 f => -ERR unknown command 'HEXPIRE'...
			hotkeys GET => -ERR unknown command 'hotkeys'...
			JSON.GET k => -ERR unknown command 'JSON.GET'...
			EVAL "redis.pcall('HEXPIRE', 'h'); redis.pcall('JSON.GET', 'k'); return redis.call('HSET', 'h', 'f', 1)" 0 => 1
			EVAL "return redis.call('HTTL', 'h')" 0 => -ERR Unknown Redis command called from script...
			SET k v IFEQ v => -ERR syntax error
			HSCAN h 0 NOVALUES => -ERR syntax error
			BITOP DIFF a b c => -ERR syntax error
			ZUNION 1 z AGGREGATE COUNT => -ERR syntax error
			CLIENT KILL MAXAGE 1 => -ERR syntax error
			XTRIM s MAXLEN 1 ACKED => -ERR syntax error
			XREADGROUP GROUP g c CLAIM 1 STREAMS s > => -ERR syntax error
			XADD s KEEPREF * f v => -ERR Invalid stream ID...
			XREAD STREAMS s + => -ERR Invalid stream ID...`)
	})
}

func TestLaterSubcommand_CountsAsUnknownCommand(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			EVAL "return redis.pcall('SLOWLOG', 'LATER')" 0 => -ERR Unknown Redis command called from script
			MULTI => OK
			SET k v => QUEUED
			CLIENT CAPA redirect => -ERR unknown subcommand 'CAPA'...
			DISCARD => OK
			MULTI => OK
			SET k v => QUEUED
			XINFO LATER s => -ERR unknown subcommand 'LATER'...
			EXEC => -EXECABORT...`)
	})
}

// In Unicode, the long s, the dotless i and the Kelvin sign are case variants of S, I and k.
func TestNames_IgnoreOnlyASCIICase(t *testing.T) {
	const kelvin = "\u212a"

	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Run(`
			zRaNgE z 0 -1 WithScores => []
			ZRANGE z 0 -1 WITHſCORES => -ERR syntax error
			SORT l DEſC => -ERR syntax error
			BITFIELD b OVERFLOW FAıL => -ERR Invalid OVERFLOW...
			CLIENT KILL ſKIPME yes ID 99 => -ERR syntax error
			CLIENT ` + kelvin + `ILL ID 99 => -ERR unknown subcommand...
			` + kelvin + `EYS * => -ERR unknown command...
			EVAL "return redis.call(ARGV[1], 'k')" 0 UNLIN` + kelvin + ` => -ERR Unknown Redis command...`)
	})
}
