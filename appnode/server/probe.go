package server

import (
	"context"
	"errors"
	"fmt"
	"time"

	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/wake"
)

// probeEvery is the interval of the disk probe.
const probeEvery = time.Second

// goneCheck is how often a node whose data is gone checks whether it may end.
const goneCheck = 100 * time.Millisecond

// probeDisk writes a small file in every interval, to detect a stalled disk even if there are
// no writes. It runs apart from the heartbeats, so that they never wait for the disk.
func (n *node) probeDisk(ctx context.Context) error {
	for said := ""; ; {
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(probeEvery)):
		}
		err := n.probe.Write([]byte(time.Now().UTC().Format(time.RFC3339Nano)+"\n"), n.maps.CheckPlace)
		if errors.Is(err, disk.ErrGone) {
			return n.giveUp(ctx, err)
		}
		if text := fmt.Sprint(err); text != said { // repeated errors are logged once
			said = text
			if err != nil {
				n.log.Warn().Err(err).Msg("disk probe failed")
			}
		}
		for _, r := range n.maps.Replicas() {
			r.CheckRoom()
		}
		if err := n.dir.Reserve().Fill(); err != nil && !disk.IsFull(err) {
			n.log.Warn().Err(err).Msg("cannot keep disk space in reserve")
		}
	}
}

// giveUp ends this node with err once others have its maps, so that its next start can copy them.
// Until then it takes no writes. If it has the last copy, that is in memory only, and can still be
// read.
func (n *node) giveUp(ctx context.Context, err error) error {
	n.log.Error().Err(err).Msg("the data is gone: taking no more writes, and stopping once others have it")
	n.gone.Store(true)
	n.stopping.Store(true)
	n.heartbeatNow()
	for {
		needed := false
		for _, r := range n.maps.Replicas() {
			r.Gone()
			needed = needed || r.Record().IsInSync(n.dir.UUID())
		}
		if !needed {
			return err
		}
		select {
		case <-ctx.Done():
			return nil
		case <-time.After(wake.Until(goneCheck)):
		}
	}
}
