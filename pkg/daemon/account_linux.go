package daemon

import (
	"os"
	"os/user"
	"strconv"
	"syscall"
)

// runAs calls f with the file permissions of account, if that exists and this process runs as root. It affects all
// goroutines.
func runAs(account string, f func() error) error {
	u, err := user.Lookup(account)
	if err != nil || os.Geteuid() != 0 {
		return f()
	}

	uid, _ := strconv.Atoi(u.Uid)
	names, _ := u.GroupIds()
	var groups []int
	for _, name := range names {
		gid, _ := strconv.Atoi(name)
		groups = append(groups, gid)
	}
	gid, _ := strconv.Atoi(u.Gid)

	ownGroup := os.Getegid()
	ownGroups, _ := os.Getgroups()
	_, _, _ = syscall.Setgroups(groups), syscall.Setegid(gid), syscall.Seteuid(uid) // A container may forbid them.
	err = f()
	_ = syscall.Seteuid(0)
	_, _ = syscall.Setegid(ownGroup), syscall.Setgroups(ownGroups)
	return err
}
