package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"
)

// ipxe interprets the subset of iPXE scripts that muster generates. An unknown command
// is an error.
type ipxe struct {
	wire   Wire
	vars   map[string]string
	kernel *Boot
	steps  int
}

// errReboot is returned by the reboot command.
var errReboot = errors.New("the boot script requested a reboot")

const (
	maxSteps = 10000   // script lines per boot, to catch infinite loops
	maxValue = 4 << 10 // bytes per setting
)

var errInfiniteLoop = errors.New("the boot script does not terminate")

// chainScript loads a script and runs it.
func (p *ipxe) chainScript(ctx context.Context, url string) (Boot, error) {
	b, err := p.wire.HTTP(ctx, url)
	if err != nil {
		return Boot{}, err
	}
	if !bytes.HasPrefix(b, []byte("#!ipxe\n")) {
		return Boot{}, fmt.Errorf("%s is not an iPXE script", url)
	}
	return p.run(ctx, strings.Split(string(b), "\n"))
}

// run executes a script line by line. A line consists of commands joined by || and &&.
// A failed command ends the script unless || follows it.
func (p *ipxe) run(ctx context.Context, lines []string) (Boot, error) {
	for at := 0; at < len(lines); {
		if err := ctx.Err(); err != nil {
			return Boot{}, err
		}
		if p.steps++; p.steps > maxSteps {
			return Boot{}, errInfiniteLoop
		}
		line := strings.TrimSpace(lines[at])
		at++
		if line == "" || line[0] == '#' || line[0] == ':' {
			continue
		}
		label, boot, err := p.runLine(ctx, line)
		switch {
		case err != nil:
			return Boot{}, err
		case boot != nil:
			return *boot, nil
		case label != "":
			if at = findLabel(lines, label); at < 0 {
				return Boot{}, fmt.Errorf("the boot script has no label %q", label)
			}
		}
	}
	return Boot{}, errors.New("the boot script ended without booting")
}

func findLabel(lines []string, label string) int {
	for i, l := range lines {
		if strings.TrimSpace(l) == ":"+label {
			return i
		}
	}
	return -1
}

// runLine executes one line from left to right. A command after || runs if the previous
// one failed, and one after && if it succeeded. An empty command succeeds. A goto, boot
// or reboot ends the line.
func (p *ipxe) runLine(ctx context.Context, line string) (label string, boot *Boot, err error) {
	words := strings.Fields(line)
	for join := "&&"; ; {
		n := 0
		for n < len(words) && words[n] != "||" && words[n] != "&&" {
			n++
		}
		if (join == "&&") == (err == nil) {
			if label, boot, err = "", nil, nil; n > 0 {
				label, boot, err = p.runCommand(ctx, words[:n])
			}
			if label != "" || boot != nil || errors.Is(err, errReboot) || errors.Is(err, errInfiniteLoop) || ctx.Err() != nil {
				return label, boot, err
			}
		}
		if n == len(words) {
			return "", nil, err
		}
		join, words = words[n], words[n+1:]
	}
}

func (p *ipxe) runCommand(ctx context.Context, words []string) (label string, boot *Boot, err error) {
	name, args := words[0], words[1:]
	for i, a := range args {
		args[i] = p.expandSettings(a)
	}
	arg := func(i int) string {
		if i < len(args) {
			return args[i]
		}
		return ""
	}
	switch name {
	case "echo":
		p.wire.Print("iPXE: " + strings.Join(args, " "))
	case "set":
		if len(arg(1)) > maxValue {
			return "", nil, fmt.Errorf("setting exceeds %d bytes", maxValue)
		}
		p.vars[settingName(arg(0))] = arg(1)
	case "inc":
		n, _ := strconv.Atoi(p.vars[settingName(arg(0))])
		p.vars[settingName(arg(0))] = strconv.Itoa(n + 1)
	case "iseq":
		if arg(0) != arg(1) {
			err = fmt.Errorf("%q is not %q", arg(0), arg(1))
		}
	case "sleep":
		var s int
		if s, err = strconv.Atoi(arg(0)); err == nil {
			err = p.wire.Sleep(ctx, time.Duration(s)*time.Second)
		}
	case "goto":
		label = arg(0)
	case "sanboot", "exit":
		// UEFI has no BIOS drives, and after a loader's success it shows its menu.
		if efi := p.vars["platform"] == "efi"; efi && (name == "sanboot" || arg(0) != "1") {
			return "", nil, fmt.Errorf("%s does not reach the disk with UEFI", strings.Join(words, " "))
		}
		boot = &Boot{Disk: true}
	case "reboot":
		err = errReboot
	case "chain":
		var b Boot
		if b, err = p.chainScript(ctx, arg(len(leadingOptions(args)))); err == nil {
			boot = &b
		}
	case "kernel", "initrd", "module":
		err = p.loadImage(ctx, name, args[len(leadingOptions(args)):])
	case "boot":
		if p.kernel == nil {
			return "", nil, errors.New("no kernel was loaded")
		}
		boot = p.kernel
	default:
		err = fmt.Errorf("unknown iPXE command %q", name)
	}
	return label, boot, err
}

// leadingOptions returns the options at the start of args. Only --name takes a value.
func leadingOptions(args []string) []string {
	for i := 0; i < len(args); i++ {
		if !strings.HasPrefix(args[i], "--") {
			return args[:i]
		}
		if args[i] == "--name" {
			i++
		}
	}
	return args
}

func (p *ipxe) loadImage(ctx context.Context, name string, args []string) error {
	if len(args) == 0 {
		return fmt.Errorf("%s: missing URL", name)
	}
	b, err := p.wire.HTTP(ctx, args[0])
	if err != nil {
		return err
	}
	if name == "kernel" {
		p.kernel = &Boot{Kernel: b, Args: append([]string(nil), args[1:]...)}
		return nil
	}
	if p.kernel == nil {
		return errors.New(name + " loaded before the kernel")
	}
	if name == "module" {
		if p.kernel.Modules == nil {
			p.kernel.Modules = map[string][]byte{}
		}
		p.kernel.Modules[args[0][strings.LastIndex(args[0], "/")+1:]] = b
		return nil
	}
	p.kernel.Initrd = b
	return nil
}

// settingName strips the type from a setting: "tries:int32" becomes "tries".
func settingName(s string) string {
	name, _, _ := strings.Cut(s, ":")
	return name
}

// expandSettings replaces ${name} and ${name:uristring}. Unset settings expand to nothing.
func (p *ipxe) expandSettings(s string) string {
	var b strings.Builder
	for {
		head, rest, ok := strings.Cut(s, "${")
		b.WriteString(head)
		if !ok {
			return b.String()
		}
		name, tail, ok := strings.Cut(rest, "}")
		if !ok {
			b.WriteString("${" + rest)
			return b.String()
		}
		name, kind, _ := strings.Cut(name, ":")
		v := p.vars[name]
		if kind == "uristring" {
			v = uriString(v)
		}
		b.WriteString(v)
		s = tail
	}
}

// uriString escapes all but the unreserved characters of RFC 3986, as iPXE does.
func uriString(s string) string {
	var b strings.Builder
	for i := range len(s) {
		c := s[i]
		if c >= 'a' && c <= 'z' || c >= 'A' && c <= 'Z' || c >= '0' && c <= '9' || strings.IndexByte("-._~", c) >= 0 {
			b.WriteByte(c)
		} else {
			fmt.Fprintf(&b, "%%%02X", c)
		}
	}
	return b.String()
}
