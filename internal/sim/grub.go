package sim

import (
	"context"
	"errors"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"
)

// runShim makes the requests of Debian's shim and GRUB, and runs GRUB's configuration.
func (f *Firmware) runShim(ctx context.Context, w Wire, l lease) (Boot, error) {
	dir := path.Dir(l.file)
	for _, optional := range []string{"revocations_sku.efi", "revocations_sbat.efi", "shim_certificate_0.efi"} {
		w.TFTP(ctx, l.server, dir+"/"+optional)
	}
	if _, err := w.TFTP(ctx, l.server, dir+"/grubx64.efi"); err != nil {
		return Boot{}, fmt.Errorf("shim cannot load GRUB: %w", err)
	}
	for _, optional := range []string{"command", "fs", "crypto", "terminal"} {
		w.TFTP(ctx, l.server, "/grub/x86_64-efi/"+optional+".lst")
	}
	config, err := w.TFTP(ctx, l.server, "/grub/grub.cfg")
	if err != nil {
		return Boot{}, fmt.Errorf("%w: %w", errGRUBPrompt, err)
	}
	g := &grub{wire: w, firmware: f, vars: map[string]string{"net_default_mac": f.MAC.String(), "grub_cpu": "x86_64"}}
	switch _, err := g.run(ctx, splitGRUBScript(string(config))); {
	case errors.Is(err, errBooted):
		if g.kernel.Disk {
			g.kernel.Address = l.address
		}
		return *g.kernel, nil
	case err != nil:
		return Boot{}, err
	}
	return Boot{}, errGRUBPrompt
}

var (
	errGRUBPrompt = errors.New("GRUB waits at its prompt")
	errBooted     = errors.New("the kernel was started")
)

// grub interprets the subset of GRUB's script language that muster generates. An unknown
// command is an error.
type grub struct {
	wire     Wire
	firmware *Firmware
	vars     map[string]string
	kernel   *Boot
	steps    int
}

var (
	grubToken    = regexp.MustCompile(`#.*|[;\n]|(?:'[^']*'|"[^"]*"|\\.|[^\s;'"\\])+`)
	grubVariable = regexp.MustCompile(`\$\w+`)
	grubPart     = regexp.MustCompile(`'[^']*'|"[^"]*"|\\.|[^'"\\]+`)
)

// splitGRUBScript returns the words of each command, still quoted.
func splitGRUBScript(text string) (commands [][]string) {
	var words []string
	for _, t := range grubToken.FindAllString(text+"\n", -1) {
		switch {
		case t[0] == '#', len(words) == 0 && (t == "then" || t == "do"):
		case t != ";" && t != "\n":
			words = append(words, t)
		case len(words) > 0:
			commands, words = append(commands, words), nil
		}
	}
	return commands
}

// expand removes the quotes of words and replaces their variables.
func (g *grub) expand(words []string) (plain []string) {
	for _, w := range words {
		plain = append(plain, grubPart.ReplaceAllStringFunc(w, func(part string) string {
			switch part[0] {
			case '\'':
				return part[1 : len(part)-1]
			case '\\':
				return part[1:]
			}
			return grubVariable.ReplaceAllStringFunc(strings.Trim(part, `"`), func(v string) string { return g.vars[v[1:]] })
		}))
	}
	return plain
}

// run executes commands and reports whether the last one succeeded. As in GRUB, a failed
// command does not end the script; an error does.
func (g *grub) run(ctx context.Context, commands [][]string) (ok bool, err error) {
	for at := 0; at < len(commands) && err == nil; at++ {
		head := commands[at]
		if !opensBlock(head[0]) {
			ok, err = g.runCommand(ctx, g.expand(head))
			continue
		}
		start := at + 1
		for depth := 1; depth > 0; {
			if at++; at == len(commands) {
				return false, fmt.Errorf("GRUB syntax error: %s has no end", head[0])
			}
			if word := commands[at][0]; opensBlock(word) {
				depth++
			} else if word == "fi" || word == "done" {
				depth--
			}
		}
		ok, err = true, g.runBlock(ctx, head, commands[start:at])
	}
	return ok, err
}

func opensBlock(word string) bool { return word == "if" || word == "while" || word == "for" }

func (g *grub) runBlock(ctx context.Context, head []string, body [][]string) error {
	if head[0] == "for" {
		for _, value := range g.expand(head[3:]) {
			g.vars[head[1]] = value
			if _, err := g.run(ctx, body); err != nil {
				return err
			}
		}
		return nil
	}
	for {
		if ok, err := g.runCommand(ctx, g.expand(head[1:])); !ok || err != nil {
			return err
		}
		if _, err := g.run(ctx, body); err != nil || head[0] == "if" {
			return err
		}
	}
}

func (g *grub) runCommand(ctx context.Context, words []string) (ok bool, err error) {
	if g.steps++; g.steps > maxSteps {
		return false, errInfiniteLoop
	}
	switch name, args := words[0], words[1:]; name {
	case "echo":
		g.wire.Print("GRUB: " + strings.Join(args, " "))
	case "set":
		variable, value, _ := strings.Cut(args[0], "=")
		g.vars[variable] = value
	case "smbios":
		fields := map[string]string{"--type 1 --get-uuid 8 --set": g.firmware.UUID, "--type 1 --get-string 7 --set": g.firmware.Serial}
		g.vars[args[len(args)-1]] = fields[strings.Join(args[:len(args)-1], " ")]
	case "regexp":
		return g.match(args)
	case "sleep":
		seconds, _ := strconv.Atoi(args[0])
		err = g.wire.Sleep(ctx, time.Duration(seconds)*time.Second)
	case "source", "linux", "initrd":
		return g.load(ctx, name, args)
	case "search": // the disk is taken to be there; Machine.BootDisk decides
	case "chainloader":
		g.kernel = &Boot{Disk: true}
	case "exit":
		err = errors.New("the firmware waits in its menu")
	case "boot":
		if g.kernel == nil {
			return false, nil
		}
		err = errBooted
	case "reboot":
		err = errReboot
	default:
		err = fmt.Errorf("unknown GRUB command %q", name)
	}
	return true, err
}

// match runs: regexp [--set GROUP:VARIABLE]... PATTERN TEXT
func (g *grub) match(args []string) (bool, error) {
	n := len(args) - 2
	pattern, err := regexp.CompilePOSIX(args[n])
	if err != nil {
		return false, err
	}
	groups := pattern.FindStringSubmatch(args[n+1])
	if groups == nil {
		return false, nil
	}
	for option := range slices.Chunk(args[:n], 2) {
		number, variable, _ := strings.Cut(option[1], ":")
		i, _ := strconv.Atoi(number)
		g.vars[variable] = groups[i]
	}
	return true, nil
}

func (g *grub) load(ctx context.Context, command string, args []string) (bool, error) {
	server, file, _ := strings.Cut(strings.TrimPrefix(args[0], "(http,"), ")")
	content, err := g.wire.HTTP(ctx, "http://"+server+file)
	switch {
	case err != nil:
		g.wire.Print("GRUB: error: " + err.Error())
		return false, ctx.Err()
	case command == "source":
		return g.run(ctx, splitGRUBScript(string(content)))
	case command == "linux":
		g.kernel = &Boot{Kernel: content, Args: append([]string{"BOOT_IMAGE=" + args[0]}, args[1:]...)}
	case g.kernel == nil:
		return false, nil
	default:
		g.kernel.Initrd = content
	}
	return true, nil
}
