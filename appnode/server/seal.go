package server

import (
	"context"
	"net/http"
	"time"

	"understudy.example/appnode/internal/replica"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// sealTimeout bounds the wait for pending writes to be committed.
const sealTimeout = 2 * time.Second

// serveSeal stops this primary's writes, so that a standby can take over.
func (n api) serveSeal(w http.ResponseWriter, r *http.Request) {
	var o wire.SealOrder
	err := read(w, r, &o)
	if err == nil {
		err = n.checkSeal(o)
	}
	var primary *replica.Replica
	if err == nil {
		primary, err = n.replicaOf(o.Map)
	}
	answer := wire.SealAnswer{V: wire.Format}
	if err == nil {
		ctx, cancel := context.WithTimeout(r.Context(), sealTimeout)
		defer cancel()
		answer.Position, err = primary.Seal(ctx, o.Epoch, o.To)
	}
	n.port.Done(w, r, answer, err)
}

func (n api) checkSeal(o wire.SealOrder) error {
	if err := wire.CheckFormat(o.V); err != nil {
		return err
	}
	if o.Cluster != n.dir.Cluster() {
		return problem.Errorf(problem.WrongCluster, "%s belongs to cluster %s, and the order is for cluster %s", n.opts.Name, n.dir.Cluster(), o.Cluster)
	}
	return nil
}
