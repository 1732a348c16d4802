package replica

import (
	"errors"
	"fmt"
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/frame"
)

// run is a checked run of received records.
type run struct {
	first, last protocol.Seq
	commit      protocol.Seq // the highest that a header names
	// ends holds the position of the last record of each epoch in it.
	ends []protocol.Position
	data bool // it holds more than the beginnings of epochs
}

var errGap = errors.New("records of a stream are not in sequence")

// checkRun verifies received records before they touch the journal: each is whole, of this
// map, next in sequence, and of no epoch above the stream's.
func (f *standby) checkRun(epoch protocol.Epoch, data []byte) (run, error) {
	core := f.core.lock()
	last := core.Last()
	core.unlock()
	var out run
	err := journal.EachRecord(data, func(rec journal.Record, _ []byte) error {
		switch {
		case rec.Map != f.opts.Map:
			return fmt.Errorf("record %s is of map %d", rec.Position(), rec.Map)
		case rec.Seq != last.Seq+1 || rec.Epoch < last.Epoch || rec.Epoch > epoch:
			return fmt.Errorf("record %s after %s in a stream of epoch %d: %w", rec.Position(), last, epoch, errGap)
		}
		if out.first == 0 {
			out.first = rec.Seq
		}
		if n := len(out.ends); n > 0 && out.ends[n-1].Epoch == rec.Epoch {
			out.ends[n-1] = rec.Position()
		} else {
			out.ends = append(out.ends, rec.Position())
		}
		out.commit = max(out.commit, rec.Commit)
		out.data = out.data || rec.Kind != journal.EpochStart
		last = rec.Position()
		return nil
	})
	out.last = last.Seq
	if err == nil && out.first == 0 {
		err = errors.New("a frame of records holds none")
	}
	return out, err
}

// syncBatch makes received records durable, acknowledges them and applies what is
// committed. buf has the journal's headroom before them.
func (f *standby) syncBatch(s *incoming, buf []byte) error {
	data := buf[journal.MarkSize:]
	run, err := f.checkRun(s.epoch, data)
	if err != nil {
		return err
	}
	if run.data { // else the journal has kept room for it
		err = f.room.reserve(len(data))
	}
	if err == nil {
		b := &batch{chunk: chunk{run.first, run.last, data}, buf: buf}
		err = f.records.append(b, func(core *locked) error { return f.accept(core, s, run) }, func() {})
	}
	if err != nil {
		return errors.Join(err, f.complain(s, err))
	}
	if err := f.synced(s, run); err != nil {
		return err
	}
	return s.send(frameAck, uint64(run.last))
}

// accept takes records into the history that the disk has room for. The epoch is looked at again: a
// higher one may have been accepted while they waited.
func (f *standby) accept(core *locked, s *incoming, run run) error {
	if err := core.Accepts(s.id, s.epoch); err != nil {
		return err
	}
	for _, p := range run.ends {
		f.opts.Siblings.changes.Add(1)
		core.AppendedTo(p, time.Now())
	}
	return nil
}

// synced applies what is committed now that the records are durable.
func (f *standby) synced(s *incoming, run run) error {
	core := f.core.lock()
	defer core.unlock()
	core.Synced(run.last, time.Now())
	err := core.LearnCommit(s.id, s.epoch, run.commit)
	f.records.publish(core)
	return err
}

// complain tells the primary why this standby cannot hold records, if its disk is the
// reason. A journal that has failed ends the replica, and so the connection. The frame comes
// before that: the primary need not wait for this standby to return.
func (f *standby) complain(s *incoming, err error) error {
	text := string(problem.DiskFull)
	switch failed := errors.Is(err, errJournal) || f.opts.Journal.Err() != nil; {
	case failed:
		text = "its disk has failed"
		defer f.core.die(err)
	case !f.room.isFull(err):
		return nil
	}
	return s.sendFrame(frame.Append(nil, frameTrouble, s.epoch, []byte(text)))
}
