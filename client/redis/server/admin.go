package server

import (
	"understudy.example/pkg/redis/resp"
)

// admin executes the commands by which a connection inspects or configures the proxy: CLIENT LIST and KILL, CONFIG,
// MONITOR and SLOWLOG. Each is in the file of the state that it concerns.
type admin struct {
	server   *Server
	session  *session
	pipeline *pipeline
	watchdog *watchdog
	status   *statusPublisher
}

func newAdmin(c *conn) *admin {
	return &admin{server: c.server, session: c.session, pipeline: c.pipeline, watchdog: c.pipeline.watchdog, status: c.status}
}

// buildLargeReply returns the result of build, which it calls again if it first had to wait for memory.
func (a *admin) buildLargeReply(build func() resp.Reply) resp.Reply {
	for {
		r := build()
		bytes := resp.ReplyBytes(r)
		if a.server.buffers.admits(bytes) {
			return r
		}

		if err := a.watchdog.observe(func() error { return a.server.buffers.awaitCapacity(a.session.ctx, bytes) }); err != nil {
			return resp.ReplyForError(err)
		}
	}
}
