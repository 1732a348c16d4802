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

// cluster kills the primary, and starts it again.
type cluster struct {
	monitor string       // its address
	dir     string       // has the processes' ids
	dead    atomic.Int32 // the place that cannot be asked; 0: none
}

// place returns the process to ask instead of one that is dead: a monitor stays.
func (c *cluster) place(i int) int {
	if int(c.dead.Load()) == i {
		return 0
	}
	return i
}

// primary returns the place of the primary, once another node could take over.
func (c *cluster) primary() (int, error) {
	var m struct {
		Primary string
		InSync  []string `json:"in_sync"`
	}
	for late := time.Now().Add(patience); time.Now().Before(late); time.Sleep(20 * time.Millisecond) {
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
	return 0, fmt.Errorf("after %s, only %s are in sync", patience, m.InSync)
}

// kill kills the primary while the next requests are on their way.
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
		if err := c.restart(places[i]); err != nil {
			fmt.Fprintln(os.Stderr, "restart", places[i], err)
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
	time.Sleep(500 * time.Millisecond) // the other one takes over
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
