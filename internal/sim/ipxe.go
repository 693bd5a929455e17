package sim

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"path"
	"slices"
	"strconv"
	"strings"
	"time"
)

// ipxe interprets the subset of iPXE scripts that muster generates. An unknown command
// is an error.
type ipxe struct {
	wire   Wire
	vars   map[string]string
	kernel *Boot // what the boot command would start; nil until a kernel is loaded
	steps  int   // the number of lines run so far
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
	for next := 0; next < len(lines); {
		if err := ctx.Err(); err != nil {
			return Boot{}, err
		}
		p.steps++
		if p.steps > maxSteps {
			return Boot{}, errInfiniteLoop
		}
		line := strings.TrimSpace(lines[next])
		next++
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
			next = slices.IndexFunc(lines, func(l string) bool { return strings.TrimSpace(l) == ":"+label })
			if next < 0 {
				return Boot{}, fmt.Errorf("the boot script has no label %q", label)
			}
		}
	}
	return Boot{}, errors.New("the boot script ended without booting")
}

// runLine executes one line from left to right. A command after || runs if the previous
// one failed, and one after && if it succeeded. An empty command succeeds. A goto, boot
// or reboot ends the line. The results are the target of a goto, or what the machine is to boot.
func (p *ipxe) runLine(ctx context.Context, line string) (label string, boot *Boot, err error) {
	words := strings.Fields(line)
	shouldRun := true
	for {
		end := slices.IndexFunc(words, func(word string) bool { return word == "||" || word == "&&" })
		if end < 0 {
			end = len(words)
		}
		if shouldRun {
			label, boot, err = p.runCommand(ctx, words[:end])
			endsScript := errors.Is(err, errReboot) || errors.Is(err, errInfiniteLoop) || ctx.Err() != nil
			if label != "" || boot != nil || endsScript {
				return label, boot, err
			}
		}
		if end == len(words) {
			return "", nil, err
		}
		if words[end] == "&&" {
			shouldRun = err == nil
		} else {
			shouldRun = err != nil
		}
		words = words[end+1:]
	}
}

// runCommand runs one iPXE command. It returns the target label if the command is a goto, and what to
// boot if the command boots the machine.
func (p *ipxe) runCommand(ctx context.Context, words []string) (label string, boot *Boot, err error) {
	if len(words) == 0 {
		return "", nil, nil
	}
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
		seconds, err := strconv.Atoi(arg(0))
		if err != nil {
			return "", nil, err
		}
		return "", nil, p.wire.Sleep(ctx, time.Duration(seconds)*time.Second)
	case "goto":
		label = arg(0)
	case "sanboot", "exit":
		// With UEFI, only "exit 1" makes the firmware go on to the disk. sanboot needs a BIOS drive, and
		// after a successful exit the firmware shows its menu.
		exitsWithFailure := name == "exit" && arg(0) == "1"
		if p.vars["platform"] == "efi" && !exitsWithFailure {
			return "", nil, fmt.Errorf("%s does not reach the disk with UEFI", strings.Join(words, " "))
		}
		boot = &Boot{Disk: true}
	case "reboot":
		err = errReboot
	case "chain":
		args = skipOptions(args)
		chained, err := p.chainScript(ctx, arg(0))
		if err != nil {
			return "", nil, err
		}
		boot = &chained
	case "kernel", "initrd", "module":
		err = p.loadImage(ctx, name, skipOptions(args))
	case "imgfree":
		p.kernel = nil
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

// skipOptions returns args without the options at its start. Only --name takes a value.
func skipOptions(args []string) []string {
	for i := 0; i < len(args); i++ {
		if !strings.HasPrefix(args[i], "--") {
			return args[i:]
		}
		if args[i] == "--name" {
			i++
		}
	}
	return nil
}

// loadImage runs the iPXE command "kernel", "initrd" or "module". args holds the URL to load,
// followed for "kernel" by the kernel's arguments.
func (p *ipxe) loadImage(ctx context.Context, command string, args []string) error {
	if len(args) == 0 {
		return fmt.Errorf("%s: missing URL", command)
	}
	url := args[0]
	content, err := p.wire.HTTP(ctx, url)
	if err != nil {
		return err
	}
	if command == "kernel" {
		p.kernel = &Boot{Kernel: content, Args: append([]string(nil), args[1:]...)}
		return nil
	}
	if p.kernel == nil {
		return errors.New(command + " loaded before the kernel")
	}
	if command == "module" {
		if p.kernel.Modules == nil {
			p.kernel.Modules = map[string][]byte{}
		}
		_, file := path.Split(url)
		p.kernel.Modules[file] = content
		return nil
	}
	p.kernel.Initrd = content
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
	const unreserved = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-._~"
	var b strings.Builder
	for _, c := range []byte(s) {
		if strings.IndexByte(unreserved, c) >= 0 {
			b.WriteByte(c)
		} else {
			fmt.Fprintf(&b, "%%%02X", c)
		}
	}
	return b.String()
}
