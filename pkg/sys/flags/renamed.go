package flags

import "fmt"

// renamedVariables lists the daemons' former environment variables and their replacements.
var renamedVariables = []struct{ former, current string }{
	{"UNDERSTUDY_FOLLOWER", "UNDERSTUDY_ASYNC"},
	{"UNDERSTUDY_HOLD", "UNDERSTUDY_REQUEST_TIMEOUT"},
	{"UNDERSTUDY_MIN_COPIES", "UNDERSTUDY_MIN_REPLICAS"},
	{"UNDERSTUDY_VIRTUAL_ADDRESS", "UNDERSTUDY_VIP"},
	{"UNDERSTUDY_WANT_COPIES", "UNDERSTUDY_REPLICATION_FACTOR"},
}

// CheckFormerVariables returns an error if getenv has a value for a variable that was renamed. Other unknown variables
// only cause a warning, but ignoring these would drop a virtual IP or make an asynchronous standby synchronous.
func CheckFormerVariables(getenv func(string) string) error {
	for _, v := range renamedVariables {
		if getenv(v.former) != "" {
			return fmt.Errorf("%s is no longer supported: rename it to %s", v.former, v.current)
		}
	}
	return nil
}
