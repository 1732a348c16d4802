package server

import (
	"time"
)

// statusPublisher copies the state of a connection's parts to its [clientEntry], where other goroutines may read it.
type statusPublisher struct {
	clients   *clientTable
	entry     *clientEntry // nil until [statusPublisher.register]
	isBlocked bool

	in         *input
	out        *output
	budget     *commandBudget
	session    *session
	tx         *transaction
	subscriber *subscriber
	tracker    *tracker
}

func newStatusPublisher(c *conn) *statusPublisher {
	return &statusPublisher{
		clients:    &c.server.clients,
		in:         c.in,
		out:        c.out,
		budget:     c.pipeline.budget,
		session:    c.session,
		tx:         c.tx,
		subscriber: c.subscriber,
		tracker:    c.tracker,
	}
}

// register adds the connection to CLIENT LIST.
func (p *statusPublisher) register() {
	p.entry = p.clients.add(p.session.ctx, p.session.id, p.subscriber)
}

// publish updates the connection's line in CLIENT LIST.
func (p *statusPublisher) publish() {
	p.entry.setStatus(clientStatus{
		name:     p.session.name,
		library:  p.session.library,
		database: p.session.database,
		command:  p.session.command.Name,
		since:    time.Now(),
		topics:   p.subscriber.counts,
		queued:   p.tx.queued(),
		redirect: p.tracker.redirect(),
		memory: clientMemory{
			input:         p.in.aheadBytes,
			arguments:     p.budget.current.Total(),
			transaction:   p.budget.transaction.Total(),
			subscriptions: p.subscriber.bytes,
		},

		resp3:         p.out.resp3.Load(),
		loggedIn:      p.session.loggedIn,
		isBlocked:     p.isBlocked,
		isSubscriber:  len(p.subscriber.topics) > 0,
		isMonitoring:  p.session.isMonitoring,
		inTransaction: p.tx.isOpen,
		isWatching:    len(p.tx.watched) > 0,
		isTracking:    p.tracker.client != nil,
	})
}

// markBlocked shows the connection as blocked until unmark is called.
func (p *statusPublisher) markBlocked() (unmark func()) {
	p.clients.blocked.Add(1)
	p.isBlocked = true
	p.publish()

	return func() {
		p.clients.blocked.Add(-1)
		p.isBlocked = false
		p.publish()
	}
}
