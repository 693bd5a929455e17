package initrd

import (
	"cmp"
	"fmt"
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"

	"golang.org/x/sys/unix"

	"muster.internal/internal/host/hardware"
)

// A Console is a terminal where an operator may be: the screen or a serial port.
type Console struct {
	Name string // the device's name in /dev
	// speed is the termios constant to set on a serial port, or 0 to keep the speed.
	speed uint32
}

// Consoles is an io.Writer that writes to each console. It never blocks or fails: a
// console whose buffer is full misses the output.
type Consoles []Console

// screen is the virtual terminal that a machine shows when it boots.
const screen = "tty1"

var serialSpeeds = map[string]uint32{"9600": unix.B9600, "19200": unix.B19200, "38400": unix.B38400, "57600": unix.B57600,
	"115200": unix.B115200, "230400": unix.B230400, "460800": unix.B460800, "921600": unix.B921600}

// kernelConsoles returns the consoles that the kernel writes to. The last is /dev/console.
func kernelConsoles(sys fs.FS) (all Consoles) {
	for name := range strings.FieldsSeq(hardware.ReadAttribute(sys, "class/tty/console/active")) {
		if name == "tty0" { // an alias of the visible virtual terminal
			name = screen
		}
		all = append(all, Console{Name: name})
	}
	return all
}

// SecondaryConsoles returns the kernel's consoles other than the one behind /dev/console. Writing to
// /dev/console does not reach them.
func SecondaryConsoles(sys fs.FS) Consoles {
	all := kernelConsoles(sys)
	return all[:max(0, len(all)-1)]
}

// AllConsoles returns the kernel's consoles, the screen, every serial port that is present,
// and the other terminals that the kernel command line names as consoles. A port that the
// kernel does not use gets the speed from the command line, or else 115200 baud.
func AllConsoles(sys fs.FS, cmdline string) Consoles {
	named := map[string]uint32{screen: 0} // the speed of each named console, or 0 if none is given
	for arg := range strings.FieldsSeq(cmdline) {
		if value, ok := strings.CutPrefix(arg, "console="); ok && value != "tty0" {
			name, options, _ := strings.Cut(value, ",")
			if end := strings.IndexAny(options, "noe"); end >= 0 { // parity, as in 115200n8
				options = options[:end]
			}
			named[name] = serialSpeeds[options]
		}
	}
	all := kernelConsoles(sys)
	entries, _ := fs.ReadDir(sys, "class/tty")
	for _, e := range entries {
		name := e.Name()
		speed, isNamed := named[name]
		// Only serial ports have a type. It is 0 if the driver found no hardware.
		uart := hardware.ReadAttribute(sys, path.Join("class/tty", name, "type"))
		isListed := slices.ContainsFunc(all, func(c Console) bool { return c.Name == name })
		switch {
		case uart == "0", isListed:
			continue
		case uart != "":
			all = append(all, Console{name, cmp.Or(speed, unix.B115200)})
		case isNamed:
			all = append(all, Console{Name: name})
		}
	}
	return all
}

// Write writes p to each console that can be opened. It never fails.
func (all Consoles) Write(p []byte) (int, error) {
	for _, c := range all {
		if fd, err := c.open(); err == nil {
			unix.Write(fd, p)
			unix.Close(fd)
		}
	}
	return len(p), nil
}

// open returns a non-blocking descriptor. Descriptors are not kept, because the kernel
// revokes them all when a shell on the console exits.
func (c Console) open() (int, error) {
	fd, err := unix.Open("/dev/"+c.Name, unix.O_RDWR|unix.O_NOCTTY|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return 0, fmt.Errorf("opening /dev/%s: %w", c.Name, err)
	}
	return fd, nil
}

// Open sets the console to line mode, whichever mode an earlier program left it in, and returns it for
// blocking reads and writes. It ignores the modem lines, which many cables and BMCs lack.
func (c Console) Open() (*os.File, error) {
	fd, err := c.open()
	if err != nil {
		return nil, err
	}
	if err := c.configure(fd); err != nil {
		unix.Close(fd)
		return nil, fmt.Errorf("configuring /dev/%s: %w", c.Name, err)
	}
	return os.NewFile(uintptr(fd), "/dev/"+c.Name), nil
}

// configure sets the console's speed, line mode with echo, and blocking I/O on its descriptor fd.
func (c Console) configure(fd int) error {
	t, err := unix.IoctlGetTermios(fd, unix.TCGETS)
	if err != nil {
		return err
	}
	if c.speed != 0 {
		t.Cflag = t.Cflag&^unix.CBAUD | c.speed
	}
	t.Cflag = t.Cflag&^unix.HUPCL | unix.CLOCAL | unix.CREAD
	t.Iflag = unix.ICRNL | unix.IXON | unix.IUTF8
	t.Oflag = unix.OPOST | unix.ONLCR
	t.Lflag = unix.ISIG | unix.ICANON | unix.IEXTEN | unix.ECHO | unix.ECHOE | unix.ECHOK | unix.ECHOCTL | unix.ECHOKE
	if err := unix.IoctlSetTermios(fd, unix.TCSETS, t); err != nil {
		return err
	}
	return unix.SetNonblock(fd, false)
}

// Term returns the console's value of TERM.
func (c Console) Term() string {
	if c.Name == screen {
		return "linux"
	}
	return "vt220"
}
