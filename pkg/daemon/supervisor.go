package daemon

import (
	"context"
	"net"
	"os"
	"strconv"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/wake"
)

// Supervisor is the service manager that started this process, and restarts it when it hangs. That is systemd, with
// the protocol of sd_notify. The zero value means that there is none.
type Supervisor struct {
	// Notify sends a message, such as READY=1.
	Notify func(message string) error
	// Watchdog is how long the supervisor waits for a message before it kills the process. 0 turns that off.
	Watchdog time.Duration
}

// supervisorFromEnv returns the supervisor that the environment names. The protocol is one datagram for each message,
// which does not justify a library.
func supervisorFromEnv(env func(string) string) Supervisor {
	socket := env("NOTIFY_SOCKET")
	if socket == "" {
		return Supervisor{}
	}
	s := Supervisor{Notify: func(message string) error {
		conn, err := net.DialUnix("unixgram", nil, &net.UnixAddr{Name: socket, Net: "unixgram"})
		if err != nil {
			return err
		}
		defer conn.Close()
		_, err = conn.Write([]byte(message))
		return err
	}}
	if pid := env("WATCHDOG_PID"); pid == "" || pid == strconv.Itoa(os.Getpid()) {
		micros, _ := strconv.ParseInt(env("WATCHDOG_USEC"), 10, 64) // 0 if the variable is not set
		s.Watchdog = time.Duration(micros) * time.Microsecond
	}
	return s
}

// Run tells the supervisor that the process is ready, and then feeds the watchdog until ctx ends. address is where the
// process listens.
//
// A timer alone would feed the watchdog of a deadlocked process too. So Run requests its own /readyz on a new
// connection, and feeds the watchdog only after an answer. That handler takes the lock of the protocol's state, which
// is never held during disk access. The status of the answer does not matter: a restart would not bring a missing
// monitor back.
//
// Until the first answer, the watchdog is fed anyway. A firewall may keep the process from its own port, and a restart
// would not help.
func (s Supervisor) Run(ctx context.Context, n Network, address string, log zerolog.Logger) error {
	if s.Notify == nil {
		return nil
	}
	s.notify("READY=1", log)
	if s.Watchdog <= 0 {
		return nil
	}
	reached, warned := false, false
	for {
		responded := n.probe(ctx, address, "/readyz", s.Watchdog/2)
		if ctx.Err() != nil {
			return nil
		}
		if responded || !reached {
			s.notify("WATCHDOG=1", log)
		}
		if !responded && !warned {
			log.Warn().Str("address", address).Bool("will_be_ended", reached).
				Msg("watchdog self-probe failed")
		}
		reached = reached || responded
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
