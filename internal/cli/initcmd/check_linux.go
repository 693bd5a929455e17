package initcmd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"

	"golang.org/x/sys/unix"

	"muster.internal/internal/cli/cmdutil"
	"muster.internal/internal/control"
	"muster.internal/internal/domain/boot"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/image"
)

// The checks in this file find what would fail a step, before anything is changed.

// checkInputs finds missing programs and files.
func (s *setup) checkInputs() error {
	if _, err := exec.LookPath("apt-get"); err != nil && s.bundle == postgreSQL {
		hint := "name your own database in " + controlStore + " in " + controlEnv
		if s.o.database != "" {
			hint = "leave out --database, or " + hint
		}
		return cmdutil.WithHint(errors.New("cannot install PostgreSQL on a server without apt"), hint)
	}
	var programs, missing []string // each is in the package of the same name
	if s.bundle != "" {
		programs = []string{"muster-host"}
	}
	if s.buildsImage() {
		programs = []string{"muster-host", "mmdebstrap", "kmod"}
	}
	for _, name := range programs {
		if _, err := exec.LookPath(name); err != nil {
			missing = append(missing, name)
		}
	}
	if len(missing) > 0 {
		const hint = "install the packages with those names; apt may need apt-get update first"
		if err := missingPrerequisite(s.a, fmt.Errorf("cannot find %s", strings.Join(missing, ", ")), hint); err != nil {
			return err
		}
	}
	if err := control.CheckSSHKeys(s.sshKeys...); err != nil {
		return cmdutil.Usagef("--ssh-key: %v", err)
	}
	if s.addImage && s.o.image != "" {
		if _, _, err := image.ReadDir(s.a.Abs(s.o.image)); err != nil {
			return cmdutil.Usagef("--image: %v", err)
		}
	}
	exists := func(name string) bool {
		return cmdutil.ErrorOf(os.Stat(filepath.Join(s.a.Abs(s.o.loaders), name))) == nil
	}
	if s.addLoaders && s.o.loaders != "" && !slices.ContainsFunc(boot.Loaders(), exists) {
		return cmdutil.Usagef("--loaders: %s has none of %s; fill a directory with muster-booter loaders",
			s.o.loaders, strings.Join(boot.Loaders(), ", "))
	}
	return nil
}

// checkPorts binds the ports of each new service for a moment, as that service will.
func (s *setup) checkPorts(ctx context.Context) error {
	type socket struct{ program, device, network, host, port string }
	var all []socket
	if s.controlEnv != "" {
		all = append(all, socket{"musterd", "", "tcp", "", "8443"})
	}
	if s.addBooter {
		add := func(network, host, port string) {
			all = append(all, socket{"muster-booter", s.o.iface, network, host, port})
		}
		if add("udp4", "", "67"); s.proxy {
			add("udp4", "", "4011")
		}
		for _, host := range []string{s.f.addresses[0].Addr().String(), s.address.Addr().String()} {
			add("udp4", host, "69")
			add("tcp4", host, "80")
			add("tcp4", host, "5672")
		}
	}
	for _, k := range all {
		if err := tryListening(ctx, k.device, k.network, net.JoinHostPort(k.host, k.port)); errors.Is(err, unix.EADDRINUSE) {
			return cmdutil.WithHint(fmt.Errorf("%s needs port %s/%s, which is in use", k.program, k.port, k.network[:3]),
				portRemedy(s.o, k.port))
		}
	}
	return nil
}

// tryListening opens and closes a socket. device may be empty.
func tryListening(ctx context.Context, device, network, address string) (err error) {
	config := net.ListenConfig{Control: func(_, _ string, c syscall.RawConn) (err error) {
		failed := c.Control(func(fd uintptr) { err = unix.BindToDevice(int(fd), device) })
		return errors.Join(failed, err)
	}}
	var socket io.Closer
	if strings.HasPrefix(network, "udp") {
		socket, err = config.ListenPacket(ctx, network, address)
	} else {
		socket, err = config.Listen(ctx, network, address)
	}
	if err != nil {
		return err
	}
	return socket.Close()
}

const (
	minFreeBytes = 100e6
	// buildBytes covers the downloads, the temporary root and the three copies of the image.
	buildBytes = 4e9
)

// checkSpace refuses a full disk. It only warns about one that looks too small for the image,
// because an earlier run may have left most of the downloads.
func (s *setup) checkSpace() error {
	if s.controlEnv == "" && !s.addImage && !s.addBooter {
		return nil
	}
	dirs := []string{configDir, filepath.Dir(controlDir)}
	if s.buildsImage() {
		dirs = append(dirs, filepath.Dir(workDir))
	}
	fullest, least := "", int64(buildBytes)
	for _, dir := range dirs {
		var st unix.Statfs_t
		if unix.Statfs(dir, &st) != nil {
			continue // the step that needs it reports the cause
		}
		if free := int64(st.Bavail) * int64(st.Bsize); free < least {
			fullest, least = dir, free
		}
	}
	if least < minFreeBytes {
		hint := "make room there"
		if s.buildsImage() {
			hint += "; building the image needs about " + display.Size(buildBytes)
		}
		return cmdutil.WithHint(fmt.Errorf("cannot set up this server: only %s is free in %s", display.Size(least), fullest), hint)
	}
	if s.buildsImage() && least < buildBytes {
		s.warn("only %s is free in %s, and building the image needs about %s", display.Size(least), fullest, display.Size(buildBytes))
	}
	return nil
}
