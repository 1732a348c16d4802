package replica

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/frame"
)

// standIn follows a in the place of b, and says that it has no records.
func standIn(t *testing.T, r *rig, a, b *member) *stranger {
	b.crash()
	r.desk.waitInSync("a")
	s := callOn(t, r, a)
	s.send(encodeJSON(frameHello, 1, helloOf(b)))
	h, _ := s.next()
	require.Equal(t, frameWelcome, h.Type)
	return s
}

// until reads until records up to a seq have come, and returns the last one.
func (s *stranger) until(seq protocol.Seq) protocol.Seq {
	for {
		h, payload := s.next()
		if h.Type != frameRecords {
			continue
		}
		_, last, err := journal.Span(payload)
		require.NoError(s.t, err)
		if last >= seq {
			return last
		}
	}
}

// Records may still be on their way from the primary when a standby turns to the one before it, and back.
func TestAStandbyTurnsBackWhileRecordsAreOnTheirWay(t *testing.T) {
	for name, late := range map[string]bool{"acknowledged before": false, "acknowledged afterwards": true} {
		t.Run(name, func(t *testing.T) {
			inPair(t, func(t *testing.T, r *rig, a, b *member) {
				a.fill("k", 40<<10)
				s := standIn(t, r, a, b)
				last := s.until(a.seq())
				s.send(frame.AppendNumber(nil, frameFrom, 1, 0))
				ack, back := frame.AppendNumber(nil, frameAck, 1, uint64(last)), frame.AppendNumber(nil, frameFrom, 1, 2)
				if late {
					ack, back = back, ack
				}
				s.send(append(ack, back...))
				a.begin(put("k", "v"))
				s.until(last + 1)
			})
		})
	}
}

// A slow disk of the primary may return records that the standby has had along the chain meanwhile.
func TestRecordsReadFromTheJournalAfterTheyWereAcknowledged(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		value := strings.Repeat("v", 900<<10)
		for i := range 14 {
			a.write(fmt.Sprint(i%2), value)
		}
		release := stall(t, a, "journal segment read")
		s := standIn(t, r, a, b)
		time.Sleep(10 * time.Millisecond)
		last := uint64(a.seq())
		s.send(frame.AppendNumber(nil, frameFrom, 1, 0))
		s.send(frame.AppendNumber(nil, frameAck, 1, last))
		s.send(frame.AppendNumber(nil, frameFrom, 1, last+1))
		time.Sleep(10 * time.Millisecond)
		release()
		a.begin(put("k", "v"))
		s.until(protocol.Seq(last + 1))
	})
}
