package server

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/testkit/memdisk"
)

// The disk hangs at startup. systemd must neither keep the machine's proxies waiting, nor kill the node.
func TestRun_ReportsReadyDuringSlowStartup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const op = "datadir"
		files := memdisk.NewFaulty(memdisk.New())
		release := files.Stall(op)
		files.FailAlways(op, context.DeadlineExceeded)
		time.AfterFunc(22*time.Second, release)

		o := DefaultOptions()
		o.Name = "app1"
		o.Data = "/node"
		o.Files = files
		o.Log = zerolog.Nop()

		var sent []string
		start := time.Now()
		o.Supervisor = daemon.Supervisor{Watchdog: 30 * time.Second, Notify: func(message string) error {
			sent = append(sent, time.Since(start).String()+" "+message)
			return nil
		}}

		require.ErrorIs(t, Run(t.Context(), o), context.DeadlineExceeded)
		time.Sleep(time.Minute)
		require.Equal(t, []string{"10s READY=1", "15s WATCHDOG=1", "20s WATCHDOG=1"}, sent)
	})
}
