package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"time"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/sys/systemd"
)

const (
	// leavingFile is a marker that exists from the time the cluster no longer needs the machine until all files have
	// been archived. It contains the archive name, so that an interrupted [Leave] can finish without the settings or
	// the secret.
	leavingFile   = "/etc/understudy/leaving"
	archivePrefix = "left-"

	abandonAdvice = "To abandon the whole cluster, run systemctl disable --now understudy-node " +
		"understudy-monitor understudy-backup.timer, and move /etc/understudy and /var/lib/understudy away"
)

// Leave removes the machine's node and monitor from their cluster, stops them, and archives their files so that the
// machine can join again. It deletes no data or settings, and can be rerun after an interruption.
func Leave(ctx context.Context, m host.Machine, o Options, out io.Writer) error {
	s, err := lockMachine(m, kindNode, out)
	if err != nil {
		return err
	}
	defer s.close()
	archive, err := host.ReadOptional(m.Root(), leavingFile)
	hasData := s.state.hasRegistry || s.state.identity.Cluster != ""
	switch {
	case err != nil:
		return err
	case archive != "":
		return s.archive(ctx, archive)
	case !hasData && !s.state.isNode() && !s.state.isMonitor() && s.state.secret == nil:
		s.Printf("this machine does not belong to a cluster")
		return nil
	case !host.HasSystemd(m):
		return host.Reject("leave requires systemd: run understudy node remove NAME or understudy monitor remove NAME, " +
			"then stop the process and move its data directory away")
	case s.state.identity.UUID == "" && s.changes.IsActive(ctx, unitName(kindNode)):
		// A drop-in has moved the data directory, so the checks that protect the last replica cannot run.
		return host.Reject("the node is running, but its data is not in %s: run understudy node remove NAME, "+
			"then stop the node and move its data directory away", dataDir(kindNode))
	}

	archive = archivePrefix + time.Now().UTC().Format("20060102T150405.000Z")
	if hasData {
		if err := s.deregister(ctx, o, archive); err != nil {
			return err
		}
	}
	if err := s.changes.WriteFile(leavingFile, archive, 0o644); err != nil {
		return err
	}
	return s.archive(ctx, archive)
}

// stop disables and stops the units, in order. It ignores those that are not installed.
func (s *session) stop(ctx context.Context, units ...string) error {
	for _, unit := range units {
		for _, verb := range []string{"disable", "stop"} {
			if err := s.changes.Systemctl(ctx, verb, unit); err != nil && host.HasUnit(s.machine, unit) {
				return err
			}
		}
	}
	return nil
}

// archive stops all units and moves the machine's files aside. Data is moved into a subdirectory, because the data
// directory cannot be renamed if it is a mount point.
func (s *session) archive(ctx context.Context, name string) error {
	if err := s.stop(ctx, backupTimer, "understudy-backup.service", unitName(kindNode), unitName(kindMonitor)); err != nil {
		return err
	}
	for _, kind := range []string{kindNode, kindMonitor} {
		dir := dataDir(kind)
		err := s.changes.forEachData(kind, func(data *os.Root, entry string) error {
			return cmp.Or(data.MkdirAll(name, 0o755), data.Rename(entry, name+"/"+entry))
		})
		if err != nil {
			return fmt.Errorf("move the data in %s: %w", dir, err)
		}
		if host.Exists(s.machine.Root(), dir+"/"+name) {
			s.Printf("the %s's data is now in %s/%s", kind, dir, name)
		}
		if err := envfile.Forget(systemd.Root(s.machine.Root()), settingsFile(kind)); err != nil {
			return err
		}
	}
	for _, file := range []string{
		defaultSecretFile, defaultBucketKeyFile, bucketURLFile, settingsFile(kindNode), settingsFile(kindMonitor),
	} {
		err := os.Rename(s.changes.Path(file), s.changes.Path(file+"."+name))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		if host.Exists(s.machine.Root(), file+"."+name) {
			s.Printf("%s is now %s.%s", file, file, name)
		}
	}
	if s.state.secretFile != defaultSecretFile {
		s.Printf("the secret is still in %s", s.state.secretFile)
	}
	s.Printf("this machine has left its cluster, and its units are stopped and disabled")
	return os.Remove(s.changes.Path(leavingFile))
}
