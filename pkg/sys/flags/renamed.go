package flags

import "fmt"

// renamedVariables lists the daemons' former environment variables and their replacements.
var renamedVariables = []struct{ former, current string }{
	{"UNDERSTUDY_FOLLOWER", "UNDERSTUDY_ASYNC"},
	{"UNDERSTUDY_HOLD", "UNDERSTUDY_REQUEST_TIMEOUT"},
	{"UNDERSTUDY_MIN_COPIES", "UNDERSTUDY_MIN_REPLICAS"},
	{"UNDERSTUDY_WANT_COPIES", "UNDERSTUDY_REPLICATION_FACTOR"},
}

// CheckFormerVariables returns an error if getenv has a value for a variable that was renamed or removed. Other unknown
// variables only cause a warning, but ignoring these would drop a virtual IP or make an asynchronous standby
// synchronous.
func CheckFormerVariables(getenv func(string) string) error {
	for _, v := range renamedVariables {
		if getenv(v.former) != "" {
			return fmt.Errorf("%s is no longer supported: rename it to %s", v.former, v.current)
		}
	}

	for _, variable := range []string{"UNDERSTUDY_VIP", "UNDERSTUDY_VIRTUAL_ADDRESS"} {
		if getenv(variable) != "" {
			return removedVIPError(variable)
		}
	}
	return nil
}

// removedVIPError returns the error for a flag or variable that configured the virtual IP of 0.6.0 and earlier.
func removedVIPError(setting string) error {
	return fmt.Errorf("%s is no longer supported: move the virtual IP to keepalived, "+
		"as described in docs/upgrading.md#replace-the-virtual-ip, and delete the setting", setting)
}
