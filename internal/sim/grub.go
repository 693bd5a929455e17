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

// runShim continues a boot that has loaded shim. It makes the same TFTP requests as Debian's shim and
// GRUB, and then runs GRUB's configuration file.
func (f *Firmware) runShim(ctx context.Context, w Wire, l lease) (Boot, error) {
	dir := path.Dir(l.file)
	// shim and GRUB ask for some optional files and continue without them, so those results are ignored.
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
	// errBooted is not a failure: the boot command returns it to end the script.
	errBooted = errors.New("the kernel was started")
)

// grub interprets the subset of GRUB's script language that muster generates. An unknown
// command is an error.
type grub struct {
	wire     Wire
	firmware *Firmware
	vars     map[string]string
	kernel   *Boot // what the boot command would start; nil until something is loaded
	steps    int   // the number of commands run so far
}

var (
	// grubToken matches a comment, a separator between commands, or a word with its quotes.
	grubToken    = regexp.MustCompile(`#.*|[;\n]|(?:'[^']*'|"[^"]*"|\\.|[^\s;'"\\])+`)
	grubVariable = regexp.MustCompile(`\$\w+`)
	// grubPart matches a part of a word: quoted text, an escaped character, or plain text.
	grubPart = regexp.MustCompile(`'[^']*'|"[^"]*"|\\.|[^'"\\]+`)
)

// splitGRUBScript returns the words of each command, still quoted.
func splitGRUBScript(text string) (commands [][]string) {
	var words []string
	for _, token := range grubToken.FindAllString(text+"\n", -1) {
		switch {
		case token[0] == '#': // a comment
		case len(words) == 0 && (token == "then" || token == "do"): // these keywords only introduce a body
		case token != ";" && token != "\n":
			words = append(words, token)
		case len(words) > 0:
			commands = append(commands, words)
			words = nil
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

// run executes commands and reports whether the last one succeeded. As in GRUB, a command that fails
// (ok is false) does not end the script. Only an error ends it, and ok then has no meaning.
func (g *grub) run(ctx context.Context, commands [][]string) (ok bool, err error) {
	for len(commands) > 0 {
		head := commands[0]
		commands = commands[1:]
		if opensBlock(head[0]) {
			end := findBlockEnd(commands)
			if end < 0 {
				return false, fmt.Errorf("GRUB syntax error: %s has no end", head[0])
			}
			ok, err = true, g.runBlock(ctx, head, commands[:end])
			commands = commands[end+1:]
		} else {
			ok, err = g.runCommand(ctx, g.expand(head))
		}
		if err != nil {
			return ok, err
		}
	}
	return ok, nil
}

// findBlockEnd returns the index of the "fi" or "done" that ends the block whose body starts with
// commands[0], or -1. It skips nested blocks.
func findBlockEnd(commands [][]string) int {
	depth := 1
	for i, words := range commands {
		if opensBlock(words[0]) {
			depth++
		} else if words[0] == "fi" || words[0] == "done" {
			depth--
		}
		if depth == 0 {
			return i
		}
	}
	return -1
}

func opensBlock(word string) bool { return word == "if" || word == "while" || word == "for" }

// runBlock runs an if, while or for block. head holds the words of the block's first line.
func (g *grub) runBlock(ctx context.Context, head []string, body [][]string) error {
	if head[0] == "for" { // for VARIABLE in VALUE...
		for _, value := range g.expand(head[3:]) {
			g.vars[head[1]] = value
			if _, err := g.run(ctx, body); err != nil {
				return err
			}
		}
		return nil
	}
	for {
		conditionHolds, err := g.runCommand(ctx, g.expand(head[1:]))
		if err != nil {
			return err
		}
		if !conditionHolds {
			return nil
		}
		if _, err := g.run(ctx, body); err != nil {
			return err
		}
		if head[0] == "if" {
			return nil
		}
	}
}

// runCommand runs one command and reports whether it succeeded. An error ends the whole script.
func (g *grub) runCommand(ctx context.Context, words []string) (ok bool, err error) {
	g.steps++
	if g.steps > maxSteps {
		return false, errInfiniteLoop
	}
	switch name, args := words[0], words[1:]; name {
	case "echo":
		g.wire.Print("GRUB: " + strings.Join(args, " "))
	case "set":
		variable, value, _ := strings.Cut(args[0], "=")
		g.vars[variable] = value
	case "smbios":
		options, variable := strings.Join(args[:len(args)-1], " "), args[len(args)-1]
		valueByOptions := map[string]string{
			"--type 1 --get-uuid 8 --set":   g.firmware.UUID,
			"--type 1 --get-string 7 --set": g.firmware.Serial,
		}
		g.vars[variable] = valueByOptions[options]
	case "regexp":
		return g.match(args)
	case "sleep":
		seconds, _ := strconv.Atoi(args[0])
		err = g.wire.Sleep(ctx, time.Duration(seconds)*time.Second)
	case "source", "linux", "initrd":
		return g.load(ctx, name, args)
	case "search":
		// The search for a disk always succeeds. Machine.BootDisk later fails if no disk is bootable.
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

// match runs GRUB's command "regexp [--set GROUP:VARIABLE]... PATTERN TEXT". It reports whether the
// text matches, and stores the requested groups in their variables.
func (g *grub) match(args []string) (bool, error) {
	options, operands := args[:len(args)-2], args[len(args)-2:]
	pattern, err := regexp.CompilePOSIX(operands[0])
	if err != nil {
		return false, err
	}
	groups := pattern.FindStringSubmatch(operands[1])
	if groups == nil {
		return false, nil
	}
	for option := range slices.Chunk(options, 2) {
		number, variable, _ := strings.Cut(option[1], ":")
		i, _ := strconv.Atoi(number)
		g.vars[variable] = groups[i]
	}
	return true, nil
}

// load runs the command source, linux or initrd, whose first argument is a file in the form
// (http,SERVER)/PATH. It reports whether the command succeeded.
func (g *grub) load(ctx context.Context, command string, args []string) (bool, error) {
	server, file, _ := strings.Cut(strings.TrimPrefix(args[0], "(http,"), ")")
	content, err := g.wire.HTTP(ctx, "http://"+server+file)
	if err != nil {
		g.wire.Print("GRUB: error: " + err.Error())
		return false, ctx.Err() // a failed download ends the script only if the boot was canceled
	}
	switch {
	case command == "source":
		return g.run(ctx, splitGRUBScript(string(content)))
	case command == "linux":
		g.kernel = &Boot{Kernel: content, Args: append([]string{"BOOT_IMAGE=" + args[0]}, args[1:]...)}
	case g.kernel == nil: // an initrd needs a kernel
		return false, nil
	default:
		g.kernel.Initrd = content
	}
	return true, nil
}
