// Command guest is the only process of a test guest. Package vmtest describes what it does.
package main

import (
	"bufio"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"log"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// The guest counts the "count" requests that it receives, and logs the count on its disk so that tests
// can detect lost writes. The log starts at logOffset, after the boot file system. Its sector 0 has the
// current count, and the next logSectors sectors are a ring buffer of the latest counts.
const (
	logOffset  = 24 << 20
	logSectors = 8192

	bootsSector     = logSectors + 1 // counts the boots
	shutdownsSector = logSectors + 2 // counts the shutdowns by the power button
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	for dir, kind := range map[string]string{"/dev": "devtmpfs", "/proc": "proc", "/sys": "sysfs"} {
		os.Mkdir(dir, 0o755)
		check(unix.Mount(kind, dir, kind, 0, ""))
	}
	modules, _ := filepath.Glob("/modules/*")
	for _, path := range modules {
		f, err := os.Open(path)
		check(err)
		check(unix.FinitModule(int(f.Fd()), "", unix.MODULE_INIT_COMPRESSED_FILE))
	}

	// Configure the network with the address in the cloud-init seed, which is the last disk.
	check(os.Mkdir("/seed", 0o755))
	disks, _ := filepath.Glob("/dev/vd?")
	check(unix.Mount(disks[len(disks)-1], "/seed", "iso9660", unix.MS_RDONLY, ""))
	userData, err := os.ReadFile("/seed/user-data")
	check(err)
	_, rest, _ := strings.Cut(string(userData), "# address ")
	prefix := strings.Fields(rest)[0]
	for _, command := range []string{"ip link set eth0 up", "ip addr add " + prefix + " dev eth0"} {
		check(exec.Command("/busybox", strings.Fields(command)...).Run())
	}
	// Announce the address with a gratuitous ARP packet, as a DHCP client does.
	address, _, _ := strings.Cut(prefix, "/")
	go exec.Command("/busybox", "arping", "-U", "-c", "1", "-I", "eth0", address).Run()

	g := &guest{boot: rand.Text()}
	g.disk, err = os.OpenFile("/dev/vda", os.O_RDWR|unix.O_DIRECT|unix.O_DSYNC, 0)
	check(err)
	// O_DIRECT needs an aligned buffer, which mmap provides.
	g.sector, err = unix.Mmap(-1, 0, 512, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
	check(err)
	g.count = g.read(0)
	g.write(bootsSector, g.read(bootsSector)+1)
	inputs, _ := filepath.Glob("/dev/input/event*")
	for _, path := range inputs {
		go g.awaitPowerButton(path)
	}

	l, err := net.Listen("tcp", ":7000")
	check(err)
	fmt.Println("guest is up:", g.boot)
	go func() { // the serial port takes the same requests
		for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
			fmt.Println(g.answer(lines.Text()))
		}
	}()
	for {
		c, err := l.Accept()
		check(err)
		go func() {
			defer c.Close()
			for lines := bufio.NewScanner(c); lines.Scan(); {
				fmt.Fprintln(c, g.answer(lines.Text()))
			}
		}()
	}
}

type guest struct {
	mu                 sync.Mutex
	boot               string // a random ID of this boot
	disk               *os.File
	sector             []byte
	count              uint64
	ignoresPowerButton bool
}

func (g *guest) read(sector uint64) uint64 {
	_, err := g.disk.ReadAt(g.sector, logOffset+int64(sector)*512)
	check(err)
	return binary.BigEndian.Uint64(g.sector)
}

func (g *guest) write(sector, value uint64) {
	binary.BigEndian.PutUint64(g.sector, value)
	_, err := g.disk.WriteAt(g.sector, logOffset+int64(sector)*512)
	check(err)
}

// answer carries out one of the requests that package vmtest lists, and returns the response.
func (g *guest) answer(request string) string {
	g.mu.Lock()
	defer g.mu.Unlock()
	switch verb, path, _ := strings.Cut(request, " "); verb {
	case "count":
		g.count++
		g.write(1+g.count%logSectors, g.count)
		g.write(0, g.count)
		return fmt.Sprint(g.count)
	case "verify":
		sectors, err := unix.Mmap(-1, 0, logSectors*512, unix.PROT_READ|unix.PROT_WRITE, unix.MAP_ANON|unix.MAP_PRIVATE)
		check(err)
		defer unix.Munmap(sectors)
		// Read the whole ring at once, because reading sector by sector would take minutes on Ceph.
		_, err = g.disk.ReadAt(sectors, logOffset+512)
		check(err)
		for n := g.count; n > 0 && n+logSectors-1 > g.count; n-- {
			if got := binary.BigEndian.Uint64(sectors[n%logSectors*512:]); got != n {
				return fmt.Sprintf("write %d reads back as %d", n, got)
			}
		}
		return fmt.Sprint("ok ", g.count)
	case "boot":
		return g.boot
	case "boots":
		return fmt.Sprint(g.read(bootsSector), " ", g.read(shutdownsSector))
	case "read":
		text, _ := os.ReadFile(path)
		return strconv.Quote(string(text))
	case "busy":
		go dirtyMemory()
	case "deaf":
		g.ignoresPowerButton = true
	}
	return request
}

func dirtyMemory() {
	pages := make([]byte, 32<<20)
	for {
		for i := 0; i < len(pages); i += 4096 {
			pages[i]++
		}
		time.Sleep(time.Millisecond)
	}
}

// awaitPowerButton powers the guest off when the input device has an event. Any event counts as a press
// of the power button, because nobody uses the guest's keyboard.
func (g *guest) awaitPowerButton(device string) {
	button, err := os.Open(device)
	check(err)
	for {
		_, err := button.Read(make([]byte, 1024))
		check(err)
		g.mu.Lock()
		if !g.ignoresPowerButton {
			g.write(shutdownsSector, g.read(shutdownsSector)+1)
			check(unix.Reboot(unix.LINUX_REBOOT_CMD_POWER_OFF))
		}
		g.mu.Unlock()
	}
}
