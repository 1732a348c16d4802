package vip

import (
	"context"
	"fmt"
	"time"

	"understudy.example/pkg/sys/wake"
)

const (
	// prepareEvery is how often a machine that cannot use the address is tried again.
	prepareEvery = time.Second
	// strangerAfter is how long another machine must answer for the address to count as a stranger.
	// It may be a node that is not known here yet, or whose address is about to expire.
	strangerAfter = 4 * time.Second
)

// prepare waits until the address can be used here. It returns false if the node stops first.
func (h *Holder) prepare(ctx context.Context, n Node) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(h.leaving, cancel)()
	for began := time.Now(); ; {
		user, err := h.check(ctx, n)
		switch {
		case ctx.Err() != nil:
			return false
		case err == nil && user == "":
			h.showTrouble(nil)
			return true
		case err != nil:
			h.showTrouble(err)
		case time.Since(began) >= strangerAfter:
			h.showTrouble(fmt.Errorf("the machine with the hardware address %s has it, and is no node of this cluster: remove the address there, or choose another one", user))
		}
		if wake.Sleep(ctx, prepareEvery) != nil {
			return false
		}
	}
}

// check returns the hardware address of a stranger that uses the address, or "". It looks for one
// only at the first start with this address. Later the machine of a failed primary may still answer,
// and that must not delay a takeover.
func (h *Holder) check(ctx context.Context, n Node) (string, error) {
	if err := h.machine.Prepare(); err != nil {
		return "", err
	}
	if err := h.machine.Admit(false); err != nil || n.Checked() == h.address.IP.String() {
		return "", err
	}
	if user, err := h.machine.Probe(ctx); err != nil || user != "" && !n.IsUsed() {
		return user, err
	}
	n.SetChecked(h.address.IP.String())
	return "", nil
}
