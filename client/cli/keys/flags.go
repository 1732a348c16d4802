package keys

import (
	"fmt"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/understudy"
)

// parsePrefix decodes a key prefix, which may be empty.
func parsePrefix(text string) (string, error) {
	if text == "" {
		return "", nil
	}
	return kv.ParseKeyText(text)
}

// revisionFlag is the value of --revision. 0 means the current revision.
type revisionFlag uint64

func (r *revisionFlag) register(f *pflag.FlagSet) {
	f.Uint64Var((*uint64)(r), "revision", 0, "read the map as of revision `N`")
}

// option returns the read option, which is a no-op if the flag is unset.
func (r *revisionFlag) option() understudy.ReadOption {
	if *r == 0 {
		return nil
	}
	return understudy.At(kv.Revision(*r))
}

// IdempotencyFlag is the value of --idempotency-key.
type IdempotencyFlag string

// Register adds --idempotency-key to f.
func (i *IdempotencyFlag) Register(f *pflag.FlagSet) {
	f.StringVar((*string)(i), "idempotency-key", "", "apply at most once for the same `ID`")
}

// Option returns the write option, which is a no-op if the flag is unset.
func (i *IdempotencyFlag) Option() understudy.WriteOption {
	if *i == "" {
		return nil
	}
	return understudy.IdempotencyKey(string(*i))
}

// ttlValue is a flag in the syntax of [kv.ParseTTL].
type ttlValue time.Duration

// Set implements pflag.Value.
func (v *ttlValue) Set(text string) error {
	d, err := kv.ParseTTL(text)
	if err != nil {
		return fmt.Errorf("use a positive duration such as 30s, 10m or 7d, at most %ds", kv.MaxTTL/time.Second)
	}
	*v = ttlValue(d)
	return nil
}

// String implements pflag.Value.
func (v *ttlValue) String() string {
	if *v == 0 {
		return ""
	}
	return time.Duration(*v).String()
}

// Type implements pflag.Value.
func (*ttlValue) Type() string { return "ttl" }
