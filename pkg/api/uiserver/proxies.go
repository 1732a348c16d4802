package uiserver

import (
	"cmp"
	"fmt"

	"al.essio.dev/pkg/shellescape"

	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// newProxies returns the rows of the proxies whose maps are visible.
func newProxies(
	proxies []wire.ProxyActivity, visible map[string]webui.Map, findings diagnose.Findings, perms Permissions,
) (rows []webui.MapProxy) {
	for _, p := range proxies {
		if _, ok := visible[p.Map]; !ok {
			continue
		}

		row := webui.MapProxy{ProxyActivity: p, Health: proxyHealth(p.State)}
		row.Access = wire.ProxyAccess{}
		if perms.All {
			row.Remedy = proxyRemedy(p, findings)
			row.Access.Socket = p.Access.Socket
		} else { // A grant for a map does not reveal who else uses it, or from where.
			row.User = ""
			row.Host = ""
			p = withoutLocations(p)
		}

		row.Commands = proxyCommands(p)
		rows = append(rows, row)
	}
	return rows
}

// withoutLocations returns p without the paths and addresses that its commands would reveal.
func withoutLocations(p wire.ProxyActivity) wire.ProxyActivity {
	p.Access.Socket = ""
	if p.Access.IP.IsValid() && !p.Access.IP.IsLoopback() {
		p.Traffic = nil // The port alone could lead to another proxy.
	}
	return p
}

// proxyHealth returns the display health of a proxy in state s, or "" if no node has checked it.
func proxyHealth(s wire.ProxyState) webui.Health {
	switch {
	case s != "" && s.IsFault():
		return webui.Failure
	case s == wire.ProxyServing:
		return webui.Healthy
	}
	return ""
}

// proxyRemedy returns the next step for a faulty proxy, unless the fault is that of the cluster.
func proxyRemedy(p wire.ProxyActivity, findings diagnose.Findings) webui.Suggestion {
	for _, f := range findings.ForSubject(diagnose.Subject{Kind: diagnose.KindProxy, Name: p.User}) {
		if f.Code == diagnose.ProxyDown && f.Cause == nil {
			return webui.Suggestion{Text: f.NextStep, Command: "sudo " + f.Command}
		}
	}
	return webui.Suggestion{}
}

// proxyCommands returns the commands that show more about p than its report does.
func proxyCommands(p wire.ProxyActivity) []webui.Suggestion {
	isGone := !p.LastReport.IsZero() || p.State == wire.ProxyMissing || p.State == wire.ProxyUnresponsive
	cli := redisCLI(p)
	if isGone || cli == "" {
		return nil
	}

	return []webui.Suggestion{
		{Text: "Slow commands", Command: cli + " slowlog get"},
		{Text: "Every command, live", Command: cli + " monitor"},
		{Text: "Calls and time by command", Command: cli + " info commandstats"},
		{Text: "Connections", Command: cli + " client list"},
	}
}

// redisCLI returns the shell command that runs redis-cli against p on its machine, or "" if p's address is unknown.
func redisCLI(p wire.ProxyActivity) string {
	a := p.Access
	if name := cmp.Or(p.Name, a.Service); name != "" {
		return "sudo understudy redis cli " + shellescape.Quote(name) + " --"
	}
	if a.Socket != "" {
		return "redis-cli -s " + shellescape.Quote(a.Socket)
	}
	if p.Traffic == nil || p.Traffic.Port == 0 {
		return ""
	}

	cli := "redis-cli"
	if a.IP.IsValid() && a.IP.String() != "127.0.0.1" {
		cli += " -h " + a.IP.String()
	}
	cli += fmt.Sprint(" -p ", p.Traffic.Port)
	if a.HasPassword {
		cli += " --askpass"
	}
	return cli
}
