package server

import "time"

const (
	// watchdogInterval is how often a waiting connection is examined.
	watchdogInterval = time.Second
	// departureTime is how long a command must have waited to be dropped when its client leaves, whatever it waits for.
	departureTime = 8 * time.Second
	// failureInterval is how often an overdue command counts as a failure again, which keeps an alert firing.
	failureInterval = 10 * time.Second
)

// watchdog observes a connection while its goroutine waits for the cluster or for memory.
//
// A command waits for as long as its client stays connected, so that an outage looks like a stalled Redis. Libraries
// survive that, whereas an error ends Celery's workers, and a closed connection RQ's. The watchdog does what the waiting
// goroutine cannot: it counts the wait as a failure, so that alerts fire during the outage, and it frees the connection if
// the client leaves.
type watchdog struct {
	options *Options
	in      *input
	hangUp  func() // closes the socket, and cancels the requests that only this connection waits for

	timer    *time.Timer // starts patrol
	start    time.Time
	finished chan struct{} // unbuffered, so a send also waits until patrol no longer uses the input
}

// observe calls wait. Until that returns, the input may be used only through [rounds.Client].
func (w *watchdog) observe(wait func() error) error {
	w.start = time.Now()
	delay := min(watchdogInterval, w.options.RequestTimeout)
	if w.timer == nil {
		w.finished = make(chan struct{})
		w.timer = time.AfterFunc(delay, w.patrol)
	} else {
		w.timer.Reset(delay)
	}

	err := wait()
	if !w.timer.Stop() {
		w.finished <- struct{}{}
	}
	return err
}

func (w *watchdog) patrol() {
	nextFailure := w.options.RequestTimeout
	for {
		waited := time.Since(w.start)
		if waited >= departureTime && !w.in.IsWanted(time.Now()) {
			w.hangUp()
			<-w.finished // A pop may still have to learn its outcome.
			return
		}
		if waited >= nextFailure {
			w.options.OnCommand(true, waited)
			nextFailure += failureInterval
		}

		select {
		case <-w.finished:
			return
		case <-time.After(watchdogInterval):
		}
	}
}
