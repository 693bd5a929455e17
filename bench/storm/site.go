//go:build linux

package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"muster.internal/bench/plane"
	"muster.internal/internal/clientfile"
	"muster.internal/internal/sim/dev"
	"muster.internal/internal/sys/ctxtime"
	"muster.internal/internal/testbed"
)

// A site is a musterd, a booter and the machines that boot from it.
type site struct {
	settings
	size       int
	control    *plane.Musterd
	booterArgs []string
	booterCmd  *exec.Cmd
	hall       *dev.Hall
}

// newSite starts the servers with their default settings, and returns when the booter has
// the enrollment image.
func newSite(ctx context.Context, set settings, size int) (_ *site, err error) {
	s := &site{settings: set, size: size}
	if s.control, err = plane.Start(ctx, s.musterd); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			s.close()
		}
	}()
	// The machines get a random /16 on loopback, which another run is unlikely to use too.
	network := netip.PrefixFrom(netip.AddrFrom4([4]byte{127, byte(128 + rand.N(127))}), 16)
	if err := dev.PreparePolicy(ctx, s.control.Admin, network); err != nil {
		return nil, err
	}
	cfg := dev.HallConfig{Machines: size, Net: network, Speed: s.speed, DHCPPort: testbed.Port(), TFTPPort: testbed.Port()}
	if err := s.configureBooter(ctx, cfg); err != nil {
		return nil, err
	}
	if err := s.startBooter(ctx); err != nil {
		return nil, err
	}
	s.hall = dev.NewHall(cfg)
	return s, s.await(ctx, "the booter to download the image", func() (bool, error) {
		all, err := s.control.Admin.Booters(ctx)
		return len(all) > 0 && len(all[0].Staged) > 0, err
	})
}

func (s *site) path(name string) string { return filepath.Join(s.control.Dir, name) }

func (s *site) configureBooter(ctx context.Context, cfg dev.HallConfig) error {
	loaders, err := dev.LoaderDir(s.control.Dir)
	if err != nil {
		return err
	}
	s.booterArgs = []string{
		"--name", "storm", "--control", s.control.URL(), "--ca", s.path("tls/ca.pem"),
		"--dir", s.path("booter"), "--ipxe", loaders, "--address", dev.BooterAddr(cfg.Net).String(),
		"--dhcp-port", strconv.Itoa(cfg.DHCPPort), "--tftp-port", strconv.Itoa(cfg.TFTPPort),
		"--http-port", strconv.Itoa(testbed.Port()), "--bus-port", strconv.Itoa(testbed.Port()),
	}
	keys, err := clientfile.JoinBooter(ctx, s.control.Admin, s.control.Admin, "storm")
	if err != nil {
		return err
	}
	for flag, key := range map[string]string{"--key-file": keys.Booter, "--enroll-key-file": keys.Enroll} {
		file := s.path(strings.TrimPrefix(flag, "--"))
		if err := os.WriteFile(file, []byte(key), 0o600); err != nil {
			return err
		}
		s.booterArgs = append(s.booterArgs, flag, file)
	}
	return nil
}

// startBooter starts the booter and waits until it serves.
func (s *site) startBooter(ctx context.Context) error {
	log, err := os.OpenFile(s.path("booter.log"), os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	defer log.Close()
	readLog := func() string {
		text, _ := os.ReadFile(log.Name()) // the file was just opened, so it can be read
		return string(text)
	}
	earlier := len(readLog()) // skips the output of an earlier start
	cmd := exec.Command(s.booter, s.booterArgs...)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		return err
	}
	s.booterCmd = cmd
	return s.await(ctx, "the booter to start", func() (bool, error) {
		text := readLog()[earlier:]
		if _, cause, failed := strings.Cut(text, "muster-booter: "); failed {
			return false, fmt.Errorf("starting the booter: %s", cause)
		}
		return strings.Contains(text, "msg=serving"), nil
	})
}

func (s *site) stopBooter(signal syscall.Signal) {
	if s.booterCmd != nil {
		_ = s.booterCmd.Process.Signal(signal) // it may have exited already
		_ = s.booterCmd.Wait()
		s.booterCmd = nil
	}
}

// await calls the given function repeatedly until it returns true or an error, or s.timeout has passed.
// eventName names the awaited event in the timeout's error.
func (s *site) await(ctx context.Context, eventName string, done func() (bool, error)) error {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	for {
		ok, err := done()
		if err != nil {
			return err
		}
		if ok {
			return nil
		}
		if err := ctxtime.Sleep(ctx, 50*time.Millisecond); err != nil {
			return fmt.Errorf("waiting for %s: %w", eventName, err)
		}
	}
}

func (s *site) close() {
	if s.hall != nil {
		s.hall.PowerOff()
	}
	s.stopBooter(syscall.SIGKILL)
	if s.logs != "" {
		for from, to := range map[string]string{"log": "musterd", "booter.log": "booter"} {
			if err := copyFile(s.path(from), filepath.Join(s.logs, fmt.Sprintf("%s-%d.log", to, s.size))); err != nil {
				fmt.Fprintln(os.Stderr, "storm: cannot keep a log:", err)
			}
		}
	}
	s.control.Close()
}

func copyFile(from, to string) error {
	text, err := os.ReadFile(from)
	if err != nil {
		return err
	}
	return os.WriteFile(to, text, 0o600)
}
