package server

import (
	"encoding/json"
	"math/rand/v2"
	"time"

	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/presence"
)

// announcementDelay is how long a connection must have had its name before other proxies list it. Some libraries name
// every connection, and open one for each page, which must not cost a write.
const announcementDelay = time.Second

// announcement is what other proxies know of a named connection. Its JSON form is a presence record.
type announcement struct {
	ID        int64  `json:"id"`
	Address   string `json:"address"`
	Connected int64  `json:"connected"` // in Unix milliseconds
	lastingStatus
}

// lastingStatus is the part of a [clientStatus] that ordinary commands do not change.
type lastingStatus struct {
	Name           string            `json:"name"`
	Library        string            `json:"library,omitempty"`
	LibraryVersion string            `json:"library_version,omitempty"`
	Database       executor.Database `json:"database,omitempty"`
	RESP3          bool              `json:"resp3,omitempty"`
	IsSubscriber   bool              `json:"is_subscriber,omitempty"`
}

func (s clientStatus) lasting() lastingStatus {
	return lastingStatus{s.name, s.library.name, s.library.version, s.database, s.resp3, s.isSubscriber}
}

// announcer records the announcements of one proxy.
type announcer struct {
	recorder *presence.Recorder
	// idOffset keeps the announced IDs apart from the reader's own and from those of other proxies. They stay below 2^53,
	// so that JavaScript can represent them.
	idOffset int64
}

func newAnnouncer(recorder *presence.Recorder) announcer {
	return announcer{recorder: recorder, idOffset: 1<<48 + rand.Int64N(1<<52)}
}

// announce updates the connection's presence record.
func (e *clientEntry) announce() {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.timer = nil

	var text []byte
	if e.status.name != "" && !e.isClosed {
		a := announcement{e.table.announcer.idOffset + e.id, e.out.socket.address, e.connected.UnixMilli(), e.status.lasting()}
		text, _ = json.Marshal(a) // These types cannot fail.
	}
	e.setAnnouncedLocked(string(text))
}

// withdraw permanently removes the connection's presence record.
func (e *clientEntry) withdraw() {
	e.mu.Lock()
	defer e.mu.Unlock()

	e.isClosed = true
	if e.timer != nil {
		e.timer.Stop()
	}
	e.setAnnouncedLocked("")
}

func (e *clientEntry) setAnnouncedLocked(text string) {
	if text != "" {
		e.table.announcer.recorder.Add(presence.Record{Kind: presence.Client, Name: text}, 1)
	}
	if e.announced != "" {
		e.table.announcer.recorder.Add(presence.Record{Kind: presence.Client, Name: e.announced}, -1)
	}
	e.announced = text
}

// announcedClients returns the named connections of the other proxies. It skips records that it cannot parse.
func announcedClients(peers *presence.Peers) (lines []clientLine) {
	for text := range peers.All(presence.Client) {
		var a announcement
		if json.Unmarshal([]byte(text), &a) != nil {
			continue
		}

		lines = append(lines, clientLine{a.ID, a.Address, time.UnixMilli(a.Connected), clientStatus{
			name:         a.Name,
			library:      library{a.Library, a.LibraryVersion},
			database:     a.Database,
			since:        time.Now(),
			resp3:        a.RESP3,
			isSubscriber: a.IsSubscriber,
		}, nil})
	}
	return lines
}
