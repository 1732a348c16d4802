package cli

import (
	"fmt"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/pkg/protocol"
)

func toFlag(f *pflag.FlagSet, node *string) { f.StringVar(node, "to", "", "the `NODE` to promote") }

// reasonFlag adds --reason. The command must call [checkReason].
func reasonFlag(f *pflag.FlagSet, reason *string) {
	f.StringVar(reason, "reason", "", "`TEXT` to record in the event history")
}

func checkReason(reason string) error {
	if err := protocol.CheckReason(reason); err != nil {
		return fmt.Errorf("--reason: %w", err)
	}
	return nil
}

func confirmStoppedFlag(f *pflag.FlagSet, confirmed *bool) {
	f.BoolVar(confirmed, "confirm-stopped", false, "confirm that the old node is off and stays off")
}

func minReplicasFlag(f *pflag.FlagSet, force *bool) {
	f.BoolVar(force, "force", false, "proceed even if min-replicas then blocks writes")
}

// dataLossFlags holds the flags with which an operator accepts the loss of acknowledged writes.
type dataLossFlags struct {
	force          bool
	discard        []string
	reason         string
	confirmStopped bool
}

func (d *dataLossFlags) registerDataLoss(f *pflag.FlagSet, forceUsage string) {
	f.BoolVar(&d.force, "force", false, forceUsage)
	f.Func("discard", "with --force, also discard the data of these `NODES`", d.addDiscarded)
	f.Lookup("discard").Annotations = map[string][]string{repeatable: nil}
	reasonFlag(f, &d.reason)
	confirmStoppedFlag(f, &d.confirmStopped)
}

// addDiscarded parses a --discard value, a comma-separated list of node names.
func (d *dataLossFlags) addDiscarded(text string) error {
	for name := range strings.SplitSeq(text, ",") {
		if err := protocol.CheckName("node", name); err != nil {
			return err
		}
		d.discard = append(d.discard, name)
	}
	return nil
}
