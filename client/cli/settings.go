package cli

import (
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"understudy.example/pkg/sys/envfile"
)

// unitVariables are those with our prefix that the CLI, or the command line of the package's backup unit, reads.
var unitVariables = []string{
	"MONITOR", "LISTEN", "SECRET_FILE", "LOGIN", "USER", "PASSWORD_FILE", "CA_FILE",
	"BACKUP_DEST", "BACKUP_KEEP", "BACKUP_KEY_FILE", "BACKUP_SSE", "BACKUP_SSE_KMS_KEY_ID",
}

// CheckSetting is the [envfile.Check] for backup.env and proxy.env. It accepts a key file that is missing, because the
// backup must then fail instead of being stored without encryption.
func CheckSetting(e envfile.Entry) error {
	name, isOurs := strings.CutPrefix(e.Name, "UNDERSTUDY_")
	if isOurs && !slices.Contains(unitVariables, name) {
		return fmt.Errorf("there is no setting %s in this file", e.Name)
	}
	if _, err := strconv.ParseUint(e.Value, 10, 31); e.Name == "UNDERSTUDY_BACKUP_KEEP" && e.Value != "" && err != nil {
		return errors.New("expected a number of backups")
	}
	return nil
}
