package server_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
)

func TestWait_CountsStandbysOnAnyConnection(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		writer := f.Connect()
		writer.Run("SET order paid => OK\nWAIT 1 0 => 1")
		f.Connect().Run("WAIT 1 500 => 1\nWAIT 0 0 => 1\nWAIT -1 0 => 1")

		time.Sleep(time.Second)
		f.Map.SetAlone(true)
		writer.Run("WAIT 0 0 => 0")
	})
}

func TestWait_BlocksUntilTimeout(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		start, commits := time.Now(), f.Commits.Load()
		c.Run("WAIT 2 750 => 1")
		require.InDelta(f.T, 750*time.Millisecond, time.Since(start), float64(time.Millisecond))
		require.Equal(f.T, commits, f.Commits.Load())
	})
}

func TestWait_BlocksUntilStandbyReturns(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Map.SetAlone(true)
		c := f.Connect()
		c.Run("SET order paid => OK")
		reply := c.DoAsync("WAIT 1 0")
		f.StartBlocked("WAIT 1 9223372036854775807") // It leaves while it is blocked.

		time.Sleep(time.Minute)
		require.Empty(f.T, reply)
		require.Contains(f.T, f.Connect().Do("INFO clients"), "blocked_clients:2")

		f.Map.SetAlone(false)
		require.Equal(f.T, "1", <-reply)
	})
}

func TestMulti_QueuesCommandsWithoutKeys(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Map.SetAlone(true)
		f.Connect().Run(`
			MULTI => OK
			SCRIPT EXISTS e0e1f9fabfc9d4800c877a703b823ac0578ff8db => QUEUED
			SCRIPT LOAD "return 1" => QUEUED
			EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0 => QUEUED
			WAIT 1 0 => QUEUED
			WAIT x 0 => QUEUED
			CLIENT GETNAME => QUEUED
			CLIENT SETNAME first => QUEUED
			SLOWLOG LEN => QUEUED
			EXEC => [[0] "e0e1f9fabfc9d4800c877a703b823ac0578ff8db" 1 0 -ERR value is not an integer or out of range nil OK 0]
			MULTI => OK
			CLIENT SETNAME discarded => QUEUED
			DISCARD => OK
			WATCH k => OK
			SET k 1 => OK
			MULTI => OK
			CLIENT SETNAME aborted => QUEUED
			EXEC => nil
			CLIENT GETNAME => "first"`)
	})
}
