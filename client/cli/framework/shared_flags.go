package framework

import (
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/pkg/protocol"
)

// ToFlag adds --to, which names the node to promote.
func ToFlag(f *pflag.FlagSet, node *string) { f.StringVar(node, "to", "", "the `NODE` to promote") }

// ReasonFlag adds --reason. The command must call [CheckReason].
func ReasonFlag(f *pflag.FlagSet, reason *string) {
	f.StringVar(reason, "reason", "", "`TEXT` to record in the event history")
}

// CheckReason returns an error if the event history cannot record the value of --reason.
func CheckReason(reason string) error {
	if err := protocol.CheckReason(reason); err != nil {
		return fmt.Errorf("--reason: %w", err)
	}
	return nil
}

// ConfirmStoppedFlag adds --confirm-stopped, with which the operator asserts that a node can no longer serve.
func ConfirmStoppedFlag(f *pflag.FlagSet, confirmed *bool) {
	f.BoolVar(confirmed, "confirm-stopped", false, "confirm that the old node is off and stays off")
}

// MinReplicasFlag adds --force to a command that may leave a map with too few replicas to accept writes.
func MinReplicasFlag(f *pflag.FlagSet, force *bool) {
	f.BoolVar(force, "force", false, "proceed even if min-replicas then blocks writes")
}

// DataLossFlags holds the flags with which an operator accepts the loss of acknowledged writes.
type DataLossFlags struct {
	Force          bool
	Discard        []string
	Reason         string
	ConfirmStopped bool
}

// RegisterDataLoss adds the flags, with forceUsage as the help of --force. The command must call [CheckReason].
func (d *DataLossFlags) RegisterDataLoss(f *pflag.FlagSet, forceUsage string) {
	f.BoolVar(&d.Force, "force", false, forceUsage)
	f.Func("discard", "with --force, also discard the data of these `NODES`", d.addDiscarded)
	f.Lookup("discard").Annotations = map[string][]string{Repeatable: nil}
	ReasonFlag(f, &d.Reason)
	ConfirmStoppedFlag(f, &d.ConfirmStopped)
}

// addDiscarded parses a --discard value, a comma-separated list of node names.
func (d *DataLossFlags) addDiscarded(text string) error {
	for name := range strings.SplitSeq(text, ",") {
		if err := protocol.CheckName("node", name); err != nil {
			return err
		}
		d.Discard = append(d.Discard, name)
	}
	return nil
}

// errTokenArgument rejects an argument of init, join or cluster token. It does not quote the argument, which is
// probably a token.
var errTokenArgument = errors.New("the token is not accepted as an argument, because other users can read it in ps: " +
	"run join or init --replace, and enter it at the prompt, on standard input or with --token-file FILE")

// CheckMachineCommand validates the command line of a command that finds its cluster through a token or this machine's
// settings.
func CheckMachineCommand(line CommandLine) error {
	for _, name := range []string{"monitor", "secret-file", "user", "password-file", "ca-file", "login", "output"} {
		if line.Changed[name] {
			return fmt.Errorf("this command does not accept --%s: it uses the token and this machine's settings", name)
		}
	}
	if len(line.Operands) > 0 {
		return errTokenArgument
	}
	return nil
}

// MinCacheBytes is the smallest Redis cache. It catches a size without its unit, which would evict everything.
const MinCacheBytes = 1 << 20
