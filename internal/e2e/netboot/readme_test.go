package netboot

import (
	"context"
	"encoding/json"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/image"
	"muster.internal/internal/lab"
	"muster.internal/internal/testbed"
)

const readmeSection = "The first server"

// quickKernelArgs turn off hardening and self-tests that are slow to emulate. On a busy
// host, the kernel would also give up the TSC for a much slower clock.
var quickKernelArgs = strings.Fields(`mitigations=off init_on_alloc=0 cryptomgr.notests
	norandmaps hardened_usercopy=off randomize_kstack_offset=off apparmor=0 audit=0 tsc=reliable`)

// quickCPU is QEMU's basic model. Emulated vector and string instructions are slower than
// scalar code, above all when a root file system is unpacked.
const quickCPU = "qemu64,+rdrand"

// TestLabREADME types the README's first server on a new Debian system with systemd. That must take
// a blank QEMU machine to a node that runs chrony and accepts an SSH login. Then it reboots the
// muster server.
//
// SERIAL and the NIC name eno2 are substituted. The test also stands in for the following:
//
//   - "make deb" becomes packages of the built programs.
//   - The gateway and resolver are a router that relays to the real Debian mirror.
//   - The operator powers on the machine, answers the questions, and repeats muster machine ls
//     until it shows the serial number. Every other wait is that of a command.
//
// Under emulation that takes about 15 minutes of CPU time. The short form has more stand-ins:
//
//   - muster init gets an image that is built outside. It has the cloud kernel in place of the
//     generic one, whose thousands of modules take minutes to unpack.
//   - The kernel gets quickKernelArgs, and the CPU is QEMU's basic model.
//   - web.yaml keeps only its file, because apt takes minutes on the node. SSH then gets
//     several attempts, because sshd may still be starting.
//
// MUSTER_LAB_TRANSCRIPT names a file that receives the commands and their output.
func TestLabREADME(t *testing.T) {
	t.Parallel()
	parseREADME(t) // this needs no virtual machine
	testbed.Part(t, "vm-readme")
	followREADME(t, lab.BIOS)
}

// TestLabREADMEWithUEFI is TestLabREADME for a machine that boots through shim and GRUB.
func TestLabREADMEWithUEFI(t *testing.T) {
	t.Parallel()
	testbed.Part(t, "vm-readme-uefi")
	followREADME(t, lab.UEFI)
}

func followREADME(t *testing.T, firmware lab.Firmware) {
	commands, declaration := parseREADME(t)
	if missing := lab.Missing(firmware); len(missing) > 0 {
		t.Skip("needs ", strings.Join(missing, ", "))
	}
	programs := must[string](t)(builtPrograms())
	ctx, cancel := context.WithTimeout(t.Context(), 40*time.Minute)
	defer cancel()
	r := newREADMERun(t, ctx, programs, firmware)
	sshConfig := "StrictHostKeyChecking accept-new\nBatchMode yes\n"
	if r.quick {
		sshConfig += "ConnectionAttempts 60\n"
		declaration, _, _ = strings.Cut(declaration, "  - package:")
	} else {
		r.run("sed -i /Recommends/d /etc/apt/apt.conf.d/90test", "")
	}
	r.write("/root/web.yaml", declaration)
	r.write("/root/.ssh/config", sshConfig)
	r.run("apt-get update; apt-get install openssh-client; ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519", "")
	for _, command := range commands {
		r.follow(command)
	}
	if !r.loggedIn {
		t.Fatal("the README does not log in with SSH")
	}
	if !r.quick {
		r.waitUntil("chronyd sends an NTP request through the gateway", func() (bool, error) { return r.router.sawChrony.Load(), nil })
	}

	rebooted := time.Now()
	r.reboot()
	r.run("systemctl is-active musterd && systemctl is-active muster-booter", "")
	r.waitUntil("the booter reports again", func() (bool, error) {
		output, err := r.command(ctx, "muster boot booter ls -o json").Output()
		if err != nil {
			return false, err
		}
		var booters []api.BooterStatus
		if err := json.Unmarshal(output, &booters); err != nil {
			return false, err
		}
		if len(booters) != 1 {
			return false, nil
		}
		b := booters[0]
		isBack := !b.Stopped && b.LastSeen.After(rebooted)
		return isBack && len(b.Staged) > 0 && b.SignedLoaders, nil
	})
	r.write("/root/web.yaml", mustReplace(t, declaration, "Welcome", "Rebooted"))
	r.run("muster machine config set "+r.machine.Serial+" web.yaml --wait --timeout 10m", "")
}

// mustReplace replaces the first instance of from in a part of the README.
func mustReplace(t *testing.T, text, from, to string) string {
	t.Helper()
	if !strings.Contains(text, from) {
		t.Fatalf("cannot substitute %q: it is not in %q", from, text)
	}
	return strings.Replace(text, from, to, 1)
}

var fencedBlock = regexp.MustCompile("(?ms)^( *)```(\\w+)\n(.*?)^ *```$")

// parseREADME returns the shell commands and the YAML file of readmeSection.
func parseREADME(t *testing.T) (commands []string, declaration string) {
	t.Helper()
	readme := string(must[[]byte](t)(os.ReadFile("../../../README.md")))
	_, section, _ := strings.Cut(readme, "\n## "+readmeSection+"\n")
	section, _, _ = strings.Cut(section, "\n## ")
	for _, block := range fencedBlock.FindAllStringSubmatch(section, -1) {
		indent, language, command := block[1], block[2], ""
		for line := range strings.Lines(block[3]) {
			line = strings.TrimPrefix(line, indent)
			switch language {
			case "yaml":
				declaration += line
			case "sh":
				if command += line; !strings.HasSuffix(line, "\\\n") {
					commands, command = append(commands, strings.TrimSpace(command)), ""
				}
			}
		}
	}
	if len(commands) == 0 || declaration == "" {
		t.Fatalf("README.md has no section %q with sh and yaml code blocks", readmeSection)
	}
	return commands, declaration
}

// A readmeRun is the operator's session on the muster server.
type readmeRun struct {
	*debianServer
	site    *lab.Site
	router  *router
	machine *lab.Machine
	quick   bool // use the stand-ins that save time

	loggedIn bool
}

func newREADMERun(t *testing.T, ctx context.Context, programs string, firmware lab.Firmware) *readmeRun {
	t.Helper()
	dir, out := t.TempDir(), t.Output()
	r := &readmeRun{quick: !testbed.Full()}
	if name := os.Getenv("MUSTER_LAB_TRANSCRIPT"); name != "" {
		f := must[*os.File](t)(os.Create(name))
		t.Cleanup(func() { f.Close() })
		out = io.MultiWriter(out, f)
	}
	r.site = &lab.Site{Segment: must[*lab.Segment](t)(lab.NewSegment(ctx)), Dir: dir, Programs: programs, CA: filepath.Join(dir, "ca.pem")}
	t.Cleanup(func() {
		if err := r.site.Close(); err != nil {
			t.Error(err)
		}
	})
	r.router = startRouter(t, ctx, r.site.Segment)
	r.debianServer = newDebianServer(t, ctx, r.site.Namespace, "server", out)
	// QEMU emulates ERMS copies byte by byte, which slows unpacking the root file system.
	cpu := "max,-erms,-la57"
	if r.quick {
		cpu = quickCPU
	}
	r.machine = must[*lab.Machine](t)(r.site.Segment.NewMachine(ctx, dir, lab.MachineSpec{
		Name: "machine", Firmware: firmware, UUID: "00112233-4455-6677-8899-aabbccdd0001", MAC: "52:54:00:77:00:01", Serial: "LAB00001",
		MemoryMB: 1024, Disks: []int64{8 << 30, 8 << 30}, CPU: cpu,
	}))
	t.Cleanup(func() {
		if t.Failed() {
			t.Log(r.machine.Tail())
		}
		r.machine.Cut()
	})
	return r
}

// follow runs one README command, along with the steps that the prose around it
// asks of the operator.
func (r *readmeRun) follow(command string) {
	t, ctx, s := r.t, r.ctx, r.site
	command = strings.NewReplacer("SERIAL", r.machine.Serial, "eno2", s.Bridge).Replace(command)
	is := func(prefix string) bool { return strings.HasPrefix(command, prefix) }
	switch {
	case command == "make deb":
		r.logf("# done by the test: %s", command)
	case is("muster init "):
		if r.quick {
			must[string](t)(image.Build(ctx, image.Options{Out: filepath.Join(r.root, "root/image"), Cache: labCache(),
				Host: filepath.Join(s.Programs, "muster-host"), Args: quickKernelArgs}))
			command += " --image image"
		}
		r.run(command, "y\n", "https://"+lab.ServerIP+":8443", "/var/lib/musterd/first-login", "muster machine approve")
	case is("muster machine approve "):
		r.logf("# power on the machine")
		r.check(r.machine.PowerOn())
		r.waitUntil("muster machine ls shows the serial number", func() (bool, error) {
			output, err := r.command(ctx, "muster machine ls").Output()
			return strings.Contains(string(output), r.machine.Serial), err
		})
		r.run("muster machine ls", "", r.machine.Serial)
		name := strings.ToLower(r.machine.Serial)
		r.run(command, r.machine.Serial+"\n", string(api.Btrfs), name+" to enter service", name+" to reboot: it has ", "s so far)", "is in service")
	case is("muster machine config set "):
		r.run(command, "", "done")
		var shown api.NodeReport
		r.check(json.Unmarshal(must[[]byte](t)(r.command(ctx, "muster machine config report -o json "+r.machine.Serial).Output()), &shown))
		report := shown.Report
		isApplied := report.Generation > 0 && report.Outcome != resource.OutcomeFailed
		if !isApplied || report.CountOutcomes()[resource.OutcomeKept] > 0 {
			t.Fatalf("the declaration was not applied: %+v", report)
		}
	case is("muster machine ssh "):
		// The connection needs the resolver and the gateway that muster init proposed.
		r.run(command, "sh /etc/profile.d/welcome.sh && : </dev/tcp/deb.debian.org/80 && echo online as $(id -un)\n", "Welcome.", "online as root")
		r.loggedIn = true
	default:
		r.run(command, "")
	}
}

func (r *readmeRun) waitUntil(condition string, met func() (bool, error)) {
	r.t.Helper()
	ctx, cancel := context.WithTimeout(r.ctx, 5*time.Minute)
	defer cancel()
	r.check(r.site.Until(ctx, condition, met))
	r.logf("# observed: %s", condition)
}
