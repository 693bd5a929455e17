package main

import (
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"muster.internal/api"
	"muster.internal/client"
	"muster.internal/internal/booter"
	"muster.internal/internal/clientfile"
	"muster.internal/internal/proto/textfile"
	"muster.internal/internal/proto/tftp"
	"muster.internal/internal/sys/flock"
	"muster.internal/internal/sys/logrepeat"
)

// settings holds the command-line flags.
type settings struct {
	name, control, ca        string
	keyFile, enrollKeyFile   string
	iface, address           string
	dir, ipxe                string
	busUser, busPasswordFile string
	user, metricsListen      string
	debug, proxy             bool
	tftpMaxBlkSize           int
	dhcp, tftp, http, amqp   int
}

func newRootCommand(stderr io.Writer) *cobra.Command {
	var s settings
	c := &cobra.Command{
		Use:   "muster-booter",
		Short: "Boot server for one network segment: DHCP, TFTP, HTTP and the boot bus",
		Long: `muster-booter network-boots machines according to the control plane's boot
records and boot policy. It answers from memory, so known machines keep booting
while the control plane is unreachable.

It needs the two keys that "muster init INTERFACE --join" gets for a token from
"muster boot booter token". They determine its name and networks. When started as
root with --user, it binds its sockets and then switches to that user. With ports
above 1023 it needs no privileges.

It follows interfaces and addresses as they come and go, and gives each machine
its own address in that machine's network. To run several booters on one server,
give each its own --interface, --dir and keys.`,
		Args: cobra.NoArgs, SilenceUsage: true, SilenceErrors: true, Version: api.Build,
		RunE: func(c *cobra.Command, _ []string) error { return s.serve(c, stderr) },
	}
	f := c.Flags()
	f.StringVar(&s.control, "control", "", "`URL` of the control plane, https://HOST:PORT; separate several with commas")
	f.StringVar(&s.ca, "ca", "", "the control plane's CA: a PEM `FILE`, or its SHA-256 fingerprint")
	f.StringVar(&s.keyFile, "key-file", "", "`FILE` containing the key with scope booter")
	f.StringVar(&s.enrollKeyFile, "enroll-key-file", "",
		"`FILE` containing the API key with scope ur_enroll, used to relay new machines' announcements")
	f.StringVar(&s.name, "name", "", "work only if the keys belong to the booter with this name (default: any)")
	f.StringVar(&s.iface, "interface", "", "network `INTERFACE` that machines boot on (default: any)")
	f.StringVar(&s.address, "address", "",
		"the booter's `ADDRESS` for machines that reach it through a gateway (default: an address of the interface)")
	f.IntVar(&s.dhcp, "dhcp-port", 67, "UDP `PORT` for DHCP; negative to disable")
	f.IntVar(&s.tftp, "tftp-port", 69, "UDP `PORT` for TFTP; negative to disable")
	f.IntVar(&s.http, "http-port", 80, "TCP `PORT` for HTTP; negative to disable")
	f.IntVar(&s.amqp, "bus-port", 5672, "TCP `PORT` for the boot bus; negative to disable")
	f.StringVar(&s.metricsListen, "metrics-listen", "",
		"`HOST:PORT` at which to serve Prometheus metrics, without authentication; keep it off the boot network (default: disabled)")
	f.StringVar(&s.dir, "dir", "/var/lib/muster-booter", "`DIRECTORY` for cache, images and journal")
	f.StringVar(&s.ipxe, "ipxe", "/usr/lib/ipxe", "`DIRECTORY` of boot loaders; for Secure Boot or arm64, fill one with the loaders command")
	f.IntVar(&s.tftpMaxBlkSize, "tftp-max-blksize", tftp.MaxBlkSize,
		"largest TFTP block in `BYTES`, at least 512; for an MTU below 1500, use the MTU minus 32")
	f.BoolVar(&s.proxy, "proxy", false,
		"ProxyDHCP mode: supply only the boot file; the site's DHCP server must reserve an address for each machine")
	f.StringVar(&s.busUser, "bus-user", "muster", "user `NAME` that machines use to log in to the boot bus")
	f.StringVar(&s.busPasswordFile, "bus-password-file", "", "`FILE` containing the boot bus password (default: generated and stored in --dir)")
	f.StringVar(&s.user, "user", "", "`USER` to switch to after binding the sockets")
	f.BoolVar(&s.debug, "debug", false, "log every transfer")
	c.AddCommand(newLoadersCommand())
	for _, name := range []string{"control", "ca", "key-file", "enroll-key-file"} {
		c.MarkFlagRequired(name)
	}
	return c
}

// serve reads the root-only files, binds the sockets, drops privileges and runs the
// booter.
func (s *settings) serve(c *cobra.Command, stderr io.Writer) error {
	who, err := lookupUser(s.user)
	if err != nil {
		return usageError{err}
	}
	cfg, err := s.booterConfig(stderr)
	if err != nil {
		return usageError{err}
	}
	if err := makeDir(s.dir, who); err != nil {
		return err
	}
	lock, err := lockDir(s.dir)
	if err != nil {
		return err
	}
	defer lock.Close()
	if cfg.BusPassword == "" {
		if cfg.BusPassword, err = s.storedBusPassword(who); err != nil {
			return err
		}
	}
	var binder *bindThread
	// After dropping root, the booter must still bind sockets for new interfaces and addresses. A
	// booter on loopback keeps its first sockets, so it needs no such privilege.
	if who.name != "" && os.Geteuid() == 0 && !cfg.Address.IsLoopback() {
		if binder, err = startBindThread(); err != nil {
			return err
		}
		cfg.Privileged = binder.run
	}
	b, err := booter.Listen(cfg)
	if errors.As(err, new(booter.ConfigError)) {
		return usageError{err}
	}
	if err != nil {
		return err
	}
	if err := who.dropPrivileges(binder); err != nil {
		b.Close()
		return err
	}
	return b.Run(c.Context())
}

// lockDir locks the booter's directory, so that two booters on one server cannot write to the same
// journal of machine installations.
func lockDir(dir string) (*flock.Lock, error) {
	f, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	lock, err := flock.Take(f)
	if errors.Is(err, flock.ErrHeld) {
		return nil, fmt.Errorf("another booter uses %s; give each booter on this server its own --dir, --interface and keys", dir)
	}
	return lock, err
}

// booterConfig validates the flags, reads the files that they name, and creates the clients for
// the control plane. The booter logs to stderr.
func (s *settings) booterConfig(stderr io.Writer) (booter.Config, error) {
	level := slog.LevelInfo
	if s.debug {
		level = slog.LevelDebug
	}
	cfg := booter.Config{
		Name:           s.name,
		Dir:            s.dir,
		IPXE:           s.ipxe,
		Interface:      s.iface,
		Proxy:          s.proxy,
		TFTPMaxBlkSize: s.tftpMaxBlkSize,
		BusUser:        s.busUser,
		Ports:          booter.Ports{DHCP: s.dhcp, TFTP: s.tftp, HTTP: s.http, Bus: s.amqp},
		MetricsListen:  s.metricsListen,
		Log:            slog.New(logrepeat.NewHandler(slog.NewTextHandler(stderr, &slog.HandlerOptions{Level: level}))),
	}
	warn := func(err error) { cfg.Log.Warn(err.Error()) }
	if s.address != "" {
		a, err := netip.ParseAddr(s.address)
		if err != nil {
			return cfg, fmt.Errorf("--address: %w", err)
		}
		if !a.Is4() {
			return cfg, fmt.Errorf("--address: %s is an IPv6 address; network boot requires IPv4", a)
		}
		cfg.Address = a
	}
	if _, _, err := net.SplitHostPort(s.metricsListen); err != nil && s.metricsListen != "" {
		return cfg, fmt.Errorf("--metrics-listen: %w", err)
	}

	// --ca is a file or a fingerprint. A value with a dot or a slash can only be meant as a file.
	trust := client.Trust{Fingerprint: s.ca}
	if pem, err := textfile.From(os.ReadFile(s.ca)); err == nil {
		if len(pem) == 0 { // an empty CA would make the client trust the system's CAs
			return cfg, fmt.Errorf("--ca: %s is empty", s.ca)
		}
		trust = client.Trust{CA: pem}
	} else if strings.ContainsAny(s.ca, "./") {
		return cfg, fmt.Errorf("--ca: %w", err)
	}
	// A CA that the booter has saved from the control plane takes precedence, unless --ca has changed.
	ca := clientfile.OpenCA(filepath.Join(s.dir, "ca.json"), trust, warn)
	trust, cfg.SavedCA = ca.Trust, ca.Confirmation

	key, err := readKey("--key-file", s.keyFile)
	if err != nil {
		return cfg, err
	}
	enrollKey, err := readKey("--enroll-key-file", s.enrollKeyFile)
	if err != nil {
		return cfg, err
	}
	if s.busPasswordFile != "" {
		if cfg.BusPassword, err = readSecret("--bus-password-file", s.busPasswordFile); err != nil {
			return cfg, err
		}
	}

	addresses, err := clientfile.OpenAddresses(filepath.Join(s.dir, "addresses"), s.control, warn)
	if err != nil {
		return cfg, err
	}
	addresses.OnFailover = func(f client.Failover) {
		cfg.Log.Warn("failed over to another address of the control plane", "from", f.From, "to", f.To, "error", f.Cause)
	}
	control, err := client.NewWithAddresses(addresses, key, trust)
	if err != nil {
		return cfg, err
	}
	cfg.Control, cfg.Enroll = control, control.WithToken(enrollKey)
	return cfg, nil
}

// readKey reads a file that contains an API key. The argument flag is the command-line flag
// that named the file, for error messages.
func readKey(flag, file string) (string, error) {
	key, err := readSecret(flag, file)
	if err != nil {
		return "", err
	}
	if err := api.CheckKeyFormat(key); err != nil {
		return "", fmt.Errorf("%s: %s: %w", flag, file, err)
	}
	return key, nil
}

// readSecret reads a file that contains one secret. The argument flag is the command-line flag
// that named the file, for error messages.
func readSecret(flag, file string) (string, error) {
	t, err := textfile.Value(os.ReadFile(file))
	if err != nil {
		return "", fmt.Errorf("%s: %w", flag, err)
	}
	if t == "" {
		return "", fmt.Errorf("%s: %s is empty", flag, file)
	}
	return t, nil
}

// storedBusPassword reads the password with which new machines log in to the booter's AMQP server
// (the boot bus), or generates and stores one. The password must persist, because booted machines
// keep using it after the booter restarts.
func (s *settings) storedBusPassword(who identity) (string, error) {
	const name = "bus-password"
	// Another user owns the directory, so do not follow symlinks out of it.
	root, err := os.OpenRoot(s.dir)
	if err != nil {
		return "", err
	}
	defer root.Close()
	b, err := root.ReadFile(name)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", fmt.Errorf("reading the boot bus password: %w", err)
	}
	if len(b) > 0 {
		return string(b), nil
	}
	raw := make([]byte, 18)
	rand.Read(raw)
	b = []byte(base64.RawURLEncoding.EncodeToString(raw))
	if err := root.WriteFile(name, b, 0o600); err != nil {
		return "", fmt.Errorf("saving the boot bus password: %w", err)
	}
	return string(b), who.chown(root, name)
}
