package show

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// offersBlock explains why Redis writes take the slow path, for each primary and reason. That is no finding, because it
// needs no action.
func offersBlock(c wire.Cluster, now time.Time) (text string) {
	for _, n := range c.Nodes {
		for _, reason := range []protocol.DeclineReason{
			protocol.DeclineDisabled, protocol.DeclineRecentCrash, protocol.DeclineNoStandby,
		} {
			affected := slices.DeleteFunc(slices.Clone(n.Maps), func(m wire.NodeMapStatus) bool {
				return m.OffersDeclined.Reason != reason
			})
			if len(affected) > 0 {
				text += wrap(describeDecline(n.Name, affected, now), 0)
			}
		}
	}
	return text
}

// describeDecline describes the maps whose offers a node declines for one reason.
func describeDecline(node string, affected []wire.NodeMapStatus, now time.Time) string {
	var until int64
	for _, m := range affected {
		until = max(until, m.OffersDeclined.UntilUnixMS)
	}
	left := max(time.Second, time.UnixMilli(until).Sub(now).Round(time.Second))

	scope := "map " + affected[0].Name
	if len(affected) > 1 {
		scope = fmt.Sprint(len(affected), " maps")
	}

	const impact = "Redis writes to %s run in the proxies, which is slower, "
	switch affected[0].OffersDeclined.Reason {
	case protocol.DeclineRecentCrash:
		return fmt.Sprintf(impact+"for another %s: %s has crashed.", scope, left, node)
	case protocol.DeclineNoStandby:
		return fmt.Sprintf(impact+"for up to %s: %s has just taken over, and has no standby.", scope, left, node)
	case protocol.DeclineDisabled:
		return fmt.Sprintf(impact+"as long as offers-disabled is set.", scope)
	}
	return fmt.Sprintf(impact+"because %s declines them.", scope, node) // A later release has given the reason.
}
