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

// Supervisor is what started this process, and starts it again: systemd, by the protocol of
// sd_notify. The zero value stands for none.
type Supervisor struct {
	// Notify sends a message, such as READY=1.
	Notify func(message string) error
	// Watchdog is the time without a message after which the process is ended. 0: it never is.
	Watchdog time.Duration
}

// supervisorOf returns the supervisor that the environment names. Its protocol is one datagram for
// each message, too little for a library.
func supervisorOf(env func(string) string) Supervisor {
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
		µs, _ := strconv.ParseInt(env("WATCHDOG_USEC"), 10, 64) // 0 if there is none
		s.Watchdog = time.Duration(µs) * time.Microsecond
	}
	return s
}

// Run says that the port is open, and then, until ctx ends, that this process does not hang: it
// answers /readyz on a new connection. The answer takes the lock of the protocol's state, which
// waits for no disk. Which answer it is does not matter: a restart would not bring a monitor back.
//
// A process that has never reached its own port is not ended: a firewall may be the reason, and a
// restart would not help.
func (s Supervisor) Run(ctx context.Context, n Network, port string, log zerolog.Logger) error {
	if s.Notify == nil {
		return nil
	}
	s.say("READY=1", log)
	if s.Watchdog <= 0 {
		return nil
	}
	reached, warned := false, false
	for {
		answered := n.ask(ctx, port, "/readyz", s.Watchdog/2)
		if ctx.Err() != nil {
			return nil
		}
		if answered || !reached {
			s.say("WATCHDOG=1", log)
		}
		if !answered && !warned {
			log.Warn().Str("address", port).Bool("will_be_ended", reached).Msg("this process does not answer its own question on a new connection")
		}
		reached, warned = reached || answered, !answered
		if wake.Sleep(ctx, wake.Until(s.Watchdog/6)) != nil {
			return nil
		}
	}
}

func (s Supervisor) say(message string, log zerolog.Logger) {
	if err := s.Notify(message); err != nil {
		log.Warn().Err(err).Str("message", message).Msg("the supervisor was not informed")
	}
}
