package cluster

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// newProcesses builds the processes and their command lines for the given addresses, monitors first. It does not start
// them.
func newProcesses(opts Options, monitors, nodes []string) ([]*process, error) {
	var all []*process
	add := func(name string, role Role, address, path string, flags ...string) {
		common := []string{"-name", name, "-listen", address, "-data", filepath.Join(opts.Dir, name)}
		flags = slices.Concat(common, opts.secretFlags(), flags)
		all = append(all, &process{
			name: name, role: role, address: address, path: path, args: flags,
			logFile: filepath.Join(opts.Dir, name+".log"), hosts: opts.Hosts,
		})
	}
	for i, address := range monitors {
		flags := []string{"-replication-factor", strconv.Itoa(opts.ReplicationFactor), "-allow-kill"}
		flags = append(flags, opts.MonitorFlags...)
		switch {
		case opts.bucketURL != "": // an http URL requires -insecure
			peers := peersFlag(monitors) + "," + WitnessName + "=" + opts.bucketURL
			flags = append(flags, "-peers", peers, "-bucket-key-file", opts.bucketKeyFile(), "-insecure")
		case len(monitors) > 1:
			flags = append(flags, "-peers", peersFlag(monitors))
		}
		if opts.OnMonitorLine != nil {
			flags = append(flags, "-log-format", "json")
		}
		if opts.Route != nil && opts.Hosts == nil {
			advertised, err := opts.advertisedAddress(monitorName(i), address)
			if err != nil {
				return nil, err
			}
			flags = append(flags, "-advertise", advertised)
		}
		moveFlags, err := opts.confirmMove(monitorName(i), address)
		if err != nil {
			return nil, err
		}
		flags = append(flags, moveFlags...)
		add(monitorName(i), RoleMonitor, address, opts.Binaries.Monitor, flags...)
		all[i].onLine = opts.OnMonitorLine
	}
	for i, address := range nodes {
		name := nodeName(i)
		flags := []string{"-profile", opts.Profile, "-allow-kill"}
		addressFlags, err := opts.addressFlags(name, address, monitors)
		if err != nil {
			return nil, err
		}
		add(name, RoleNode, address, opts.Binaries.Appnode, slices.Concat(flags, addressFlags, opts.NodeFlags)...)
	}
	return all, nil
}

// confirmMove returns the -moved-from flag if [Options.ConfirmMoves] is set and the named monitor's address has
// changed. It persists the last two addresses, because a monitor may be stopped before it has recorded the move.
func (o *Options) confirmMove(name, address string) ([]string, error) {
	if !o.ConfirmMoves {
		return nil, nil
	}
	file := filepath.Join(o.Dir, name+".addresses")
	text, err := os.ReadFile(file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("read the addresses of %s: %w", name, err)
	}
	last, previous, _ := strings.Cut(string(text), " ")
	if last != address {
		previous = last
		if err := os.WriteFile(file, []byte(address+" "+previous), 0o644); err != nil {
			return nil, fmt.Errorf("write the addresses of %s: %w", name, err)
		}
	}
	if previous == "" {
		return nil, nil
	}
	return []string{"-moved-from", previous}, nil
}

// peersFlag returns the value of the monitors' -peers flag.
func peersFlag(monitors []string) string {
	var all []string
	for i, address := range monitors {
		all = append(all, monitorName(i)+"="+address)
	}
	return strings.Join(all, ",")
}

func monitorName(i int) string { return "m" + strconv.Itoa(i+1) }

func nodeName(i int) string { return "app" + strconv.Itoa(i+1) }

// addressFlags returns a node's -monitors flag, plus -advertise if [Options.Route] applies.
func (o *Options) addressFlags(name, address string, monitors []string) ([]string, error) {
	if o.Route == nil || o.Hosts != nil {
		return []string{"-monitors", strings.Join(monitors, ",")}, nil
	}
	var routes []string
	for i, m := range monitors {
		route, err := o.Route(name, monitorName(i), m)
		if err != nil {
			return nil, fmt.Errorf("route from %s to %s: %w", name, monitorName(i), err)
		}
		routes = append(routes, route)
	}
	route, err := o.advertisedAddress(name, address)
	if err != nil {
		return nil, err
	}
	return []string{"-monitors", strings.Join(routes, ","), "-advertise", route}, nil
}

// advertisedAddress returns the -advertise value chosen by [Options.Route].
func (o *Options) advertisedAddress(name, address string) (string, error) {
	route, err := o.Route("", name, address)
	if err != nil {
		return "", fmt.Errorf("route to %s: %w", name, err)
	}
	return route, nil
}
