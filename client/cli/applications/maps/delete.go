package maps

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// deleteCommand implements map delete.
type deleteCommand struct {
	name           string
	confirmation   string
	confirmStopped bool
	force          bool
}

func (c *deleteCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "delete NAME",
		SuggestFor: "drop remove",
		Short:      "Delete a map and all its data",
		MinArgs:    1,
		Flags:      c.flags,
		Check:      c.check,
	}
}

func (c *deleteCommand) flags(f *pflag.FlagSet) {
	f.StringVar(&c.confirmation, "yes", "", "repeat the `NAME`")
	f.BoolVar(&c.force, "force", false, "delete it even if a proxy has clients")
	framework.ConfirmStoppedFlag(f, &c.confirmStopped)
}

func (c *deleteCommand) check(line framework.CommandLine) error {
	c.name = line.Operand()

	if err := protocol.CheckName("map", c.name); err != nil {
		return err
	}
	if c.confirmation != c.name {
		return fmt.Errorf("this deletes all data in map %s: confirm with --yes %s", c.name, c.name)
	}
	return nil
}

// deletion is the result of map delete.
type deletion struct {
	wire.MapResponse
	Remains []string `json:"remains"` // what else belonged to the map, and how to remove it
}

func (c *deleteCommand) Run(ctx context.Context, s framework.Session) error {
	status, err := s.Monitors.Cluster(ctx)
	if err != nil {
		return err
	}
	users, err := s.Monitors.Users(ctx)
	if err != nil {
		return err
	}

	proxies := slices.Concat(status.Proxies, status.StaleProxies)
	proxies = slices.DeleteFunc(proxies, func(p wire.ProxyActivity) bool { return p.Map != c.name })
	if err := c.checkUnused(proxies); err != nil && !c.force {
		return err
	}

	query := url.Values{"yes": {c.name}}
	if c.confirmStopped {
		query.Set("confirm_stopped", "true")
	}
	path := framework.ItemPath(wire.PathMaps, c.name) + "?" + query.Encode()
	deleted, err := admin.Send[wire.MapResponse](ctx, s.Monitors, http.MethodDelete, path, nil)
	if err != nil {
		return err
	}

	remains := c.describeAccess(proxies, users.Users)
	if !status.LastBackup.IsZero() {
		remains = append(remains, "the last backup with its data is never pruned: "+
			"see /usr/share/understudy/docs/erasing-data.md#erase-the-other-copies")
	}
	return framework.PrintResult(s, deletion{deleted, remains}, printDeletion)
}

// checkUnused returns an error if one of the map's proxies has clients.
func (c *deleteCommand) checkUnused(proxies []wire.ProxyActivity) error {
	var machines []string
	for _, p := range proxies {
		if p.Traffic != nil && p.Traffic.Clients > 0 {
			machines = append(machines, p.Machine())
		}
	}

	if len(machines) == 0 {
		return nil
	}
	return problem.Errorf(problem.StaleVersion, "map %s was not deleted, because it has clients on %s: "+
		"stop its application and wait %s, or add --force",
		c.name, strings.Join(slices.Compact(machines), ", "), wire.ProxyReportInterval)
}

// describeAccess returns a line for each of the map's proxies and users.
func (c *deleteCommand) describeAccess(proxies []wire.ProxyActivity, users []wire.UserStatus) []string {
	lines := []string{}
	isRemovedWithProxy := map[string]bool{}
	for _, p := range proxies {
		// proxy --remove has removed the user, but the status lists the proxy for some seconds more.
		isItsUser := func(u wire.UserStatus) bool { return u.Name == p.User }
		if p.User != "" && p.User != protocol.RootUser && !slices.ContainsFunc(users, isItsUser) {
			continue
		}

		if name := cmp.Or(p.Name, p.Access.Service); name != "" {
			lines = append(lines, "a proxy remains: on "+p.Machine()+", run understudy proxy --remove "+name)
		} else {
			lines = append(lines, "a proxy remains: stop it on "+p.Machine())
		}
		isRemovedWithProxy[p.User] = p.Node != ""
	}

	for _, u := range users {
		switch {
		case isRemovedWithProxy[u.Name]:
		case !slices.ContainsFunc(u.Grants, func(g protocol.GrantStatus) bool { return g.Map == c.name }):
		case len(u.Grants) == 1:
			lines = append(lines, "a user remains: run understudy user remove "+u.Name)
		default:
			lines = append(lines, "a grant remains: run understudy user revoke "+u.Name+" --map "+c.name)
		}
	}
	return slices.Compact(lines)
}

func printDeletion(w io.Writer, d deletion) error {
	text := "deleted map " + d.Name + " and all its data"
	if d.Unconfirmed != "" {
		text += "; " + d.Unconfirmed + " has not confirmed the deletion and may still serve clients"
	}
	_, err := fmt.Fprintln(w, strings.Join(append([]string{text}, d.Remains...), "\n"))
	return err
}
