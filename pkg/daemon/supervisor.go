package daemon

import (
	"context"
	"os"
	"sync"
	"time"

	sddaemon "github.com/coreos/go-systemd/v22/daemon"
	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/wake"
)

// Supervisor is the service manager that started this process and restarts it if it hangs: systemd, via the sd_notify
// protocol. The zero value means no supervisor.
type Supervisor struct {
	// Notify sends a message such as READY=1.
	Notify func(message string) error
	// Watchdog is how long the supervisor waits for a message before killing the process. Zero disables it.
	Watchdog time.Duration
	// BootID identifies the machine's current boot. It is empty outside the package's units.
	BootID string
	// MachineID is the content of /etc/machine-id. It is empty outside the package's unit for proxies.
	MachineID string
}

// SupervisorFromEnv returns the supervisor specified by the process's environment.
func SupervisorFromEnv() Supervisor {
	if os.Getenv("NOTIFY_SOCKET") == "" {
		return Supervisor{}
	}

	watchdog, _ := sddaemon.SdWatchdogEnabled(false) // 0 if its variables are invalid
	return Supervisor{
		Notify: func(message string) error {
			_, err := sddaemon.SdNotify(false, message)
			return err
		},
		Watchdog:  watchdog,
		BootID:    os.Getenv("MACHINE_BOOT_ID"),
		MachineID: os.Getenv("MACHINE_ID"),
	}
}

// startupWait is how long a slow startup may delay the units that are ordered after this process.
const startupWait = 10 * time.Second

// LimitStartupWait reports the process as ready if stop has not been called within startupWait, and then feeds the
// watchdog. The caller must call stop before [Supervisor.Run], and may call it more than once.
//
// systemd starts units in the reverse of their stop order, so proxies and applications wait for the local node. They
// can use another node instead, so a long journal or a hung disk must not keep them from starting.
func (s Supervisor) LimitStartupWait(ctx context.Context, log zerolog.Logger) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() {
		if s.Notify == nil || wake.Sleep(ctx, startupWait) != nil {
			return
		}

		s.notify(sddaemon.SdNotifyReady, log)
		for s.Watchdog > 0 && wake.Sleep(ctx, s.Watchdog/6) == nil {
			s.notify(sddaemon.SdNotifyWatchdog, log)
		}
	})

	return func() {
		cancel()
		wg.Wait()
	}
}

// Run notifies the supervisor that the process is ready, then feeds the watchdog until ctx is done. address is the
// process's listen address.
//
// A plain timer would feed the watchdog even in a deadlocked process. Run therefore requests path from itself on a new
// connection and feeds the watchdog only after a response. A server's /readyz acquires the protocol state's lock, which is
// never held during disk I/O. The response status is irrelevant, because a restart would not bring back an unavailable
// monitor.
//
// Until the first response, the watchdog is fed regardless: a firewall may block the process from its own port, and a
// restart would not help.
func (s Supervisor) Run(ctx context.Context, n Network, address, path string, log zerolog.Logger) error {
	if s.Notify == nil {
		return nil
	}
	s.notify(sddaemon.SdNotifyReady, log)
	if s.Watchdog <= 0 {
		return nil
	}
	everResponded, warned := false, false
	for {
		responded := n.probe(ctx, address, path, s.Watchdog/2)
		if ctx.Err() != nil {
			return nil
		}
		if responded || !everResponded {
			s.notify(sddaemon.SdNotifyWatchdog, log)
		}
		if !responded && !warned {
			log.Warn().Str("address", address).Bool("will_be_killed", everResponded).
				Msg("watchdog self-probe failed")
		}
		everResponded = everResponded || responded
		warned = !responded
		if wake.Sleep(ctx, wake.Until(s.Watchdog/6)) != nil {
			return nil
		}
	}
}

func (s Supervisor) notify(message string, log zerolog.Logger) {
	if err := s.Notify(message); err != nil {
		log.Warn().Err(err).Str("message", message).Msg("failed to notify supervisor")
	}
}
