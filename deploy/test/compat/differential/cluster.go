package main

import (
	"bytes"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"time"
)

// cluster kills and restarts the primary.
type cluster struct {
	monitor string       // address
	dir     string       // contains the PID files
	dead    atomic.Int32 // index of the killed process in processNames; 0 if none
}

// liveProcess returns i, or the monitor's index if process i has been killed.
func (c *cluster) liveProcess(i int) int {
	if int(c.dead.Load()) == i {
		return 0
	}
	return i
}

// primary waits until failover is possible and returns the primary's index.
func (c *cluster) primary() (int, error) {
	var m struct {
		Primary string
		InSync  []string `json:"in_sync"`
	}
	for deadline := time.Now().Add(timeout); time.Now().Before(deadline); time.Sleep(20 * time.Millisecond) {
		r, err := http.Get("http://" + c.monitor + "/v1/maps/default")
		if err != nil {
			return 0, err
		}
		err = json.NewDecoder(r.Body).Decode(&m)
		_ = r.Body.Close()
		if err != nil {
			return 0, err
		}
		if len(m.InSync) == 2 {
			return strconv.Atoi(strings.TrimPrefix(m.Primary, "app"))
		}
	}
	return 0, fmt.Errorf("after %s, only %s are in sync", timeout, m.InSync)
}

// kill is a step that kills the primary while subsequent requests are in flight.
type kill struct{ after time.Duration }

func (k kill) String() string { return fmt.Sprint("the primary is killed ", k.after, " later") }

func (k kill) run(v *verifier) error {
	c := v.cluster
	if c.dead.Load() != 0 {
		return nil
	}
	i, err := c.primary()
	if err != nil {
		return err
	}
	c.dead.Store(int32(i))
	go func() {
		time.Sleep(k.after)
		if err := c.restart(processNames[i]); err != nil {
			fmt.Fprintln(os.Stderr, "restart", processNames[i], err)
			return
		}
		if _, err = c.primary(); err == nil {
			c.dead.Store(0)
		}
	}()
	return nil
}

func (c *cluster) restart(name string) error {
	file := filepath.Join(c.dir, name+".pid")
	text, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	pid, err := strconv.Atoi(strings.TrimSpace(string(text)))
	if err != nil {
		return err
	}
	line, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
	if err != nil {
		return err
	}
	if err := syscall.Kill(pid, syscall.SIGKILL); err != nil {
		return err
	}
	time.Sleep(500 * time.Millisecond) // let the standby take over
	args := strings.Split(string(bytes.TrimRight(line, "\x00")), "\x00")
	cmd := exec.Command(args[0], args[1:]...)
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if cmd.Stderr, err = os.OpenFile(filepath.Join(c.dir, name+".log"), os.O_APPEND|os.O_WRONLY, 0); err != nil {
		return err
	}
	if err := cmd.Start(); err != nil {
		return err
	}
	go func() { _ = cmd.Wait() }()
	return os.WriteFile(file, []byte(strconv.Itoa(cmd.Process.Pid)), 0o644)
}
