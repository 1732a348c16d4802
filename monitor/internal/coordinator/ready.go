package coordinator

import (
	"errors"
	"fmt"
	"time"
)

// Ready returns why this monitor cannot do its work now, or nil.
func (c *Coordinator) Ready() error {
	leader, why := c.opts.Registry.LeaderName(), ""
	err := c.do(func(now time.Time) {
		if why = c.stuck(leader); why == "" {
			why = c.monitor.WhyLearning(now)
		}
	})
	switch {
	case err != nil:
		return err
	case why != "":
		return errors.New(why)
	case !c.opts.Registry.Leader() && !c.opts.Registry.Informed():
		return errors.New("this monitor has not caught up with the leader yet")
	case !c.opts.Membership.Voter(): // a rolling restart must wait: this monitor does not count for the majority
		return errors.New("this monitor has no vote yet: the leader is taking it in")
	}
	return nil
}

// stuck returns why the registry cannot change now, or "". leader is the leading monitor's name
// as known here. c.mu is held.
func (c *Coordinator) stuck(leader string) string {
	if why := c.opts.Membership.Waiting(); why != "" {
		return why
	}
	if leader == "" || leader == c.opts.Name && !c.leads {
		return c.opts.Name + " knows no leader: a majority of the monitors must run, reach each other and have room on their disks"
	}
	if err := c.opts.Disk(); err != nil && leader == c.opts.Name {
		return fmt.Sprintf("monitor %s cannot write to its disk: make room on it (%v)", c.opts.Name, err)
	}
	return ""
}
