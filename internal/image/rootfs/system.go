package rootfs

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/installcheck"
	"muster.internal/internal/domain/inventory"
	"muster.internal/internal/ondisk"
)

func unreadable(reason error) *api.ImageSystem {
	return &api.ImageSystem{Unchecked: cleanNotes([]string{"the image's cloud-init and drivers: " + reason.Error()})}
}

func cleanNotes(notes []string) []string {
	for i, note := range notes {
		note = api.OneLine(note)
		notes[i] = strings.ToValidUTF8(note[:min(len(note), api.MaxImageNoteLength)], "")
	}
	if len(notes) > api.MaxImageNotes {
		notes = append(notes[:api.MaxImageNotes-1], fmt.Sprintf("%d more", len(notes)-api.MaxImageNotes+1))
	}
	return notes
}

// An inspection reads the files of a system, and notes those that it cannot read.
type inspection struct {
	*tree
	api.ImageSystem
}

func describe(disk *io.SectionReader) *api.ImageSystem {
	volumes, err := ondisk.Volumes(disk)
	if err != nil {
		return unreadable(err)
	}
	root, err := findRoot(volumes)
	if err != nil {
		return unreadable(err)
	}
	in := &inspection{tree: root}
	settings := installcheck.Settings{Mounts: installcheck.ParseFstab(in.file("/etc/fstab").Text)}
	in.mount(settings.Mounts, volumes)
	for _, name := range []string{"/usr/lib/os-release", "/etc/os-release"} {
		text, _ := in.read(name) // one is usually a link to the other
		if m := regexp.MustCompile(`(?m)^PRETTY_NAME="?([^"\n]{1,100})`).FindStringSubmatch(text); m != nil {
			in.OS = inventory.Printable([]byte(m[1]))
		}
	}
	in.findCloudInit()
	in.Netplan = in.has("/usr/sbin/netplan")
	settings.Configs = append([]installcheck.File{in.file("/etc/cloud/cloud.cfg")},
		in.files("/etc/cloud/cloud.cfg.d", ".cfg")...)
	settings.Identify = in.file("/etc/cloud/ds-identify.cfg")
	settings.BootEntries = append(in.files("/boot/loader/entries", ".conf"), in.file("/boot/grub/grub.cfg"),
		in.file("/boot/grub2/grub.cfg"))
	settings.Describe(&in.ImageSystem)
	if err := in.describeKernel(); err != nil {
		in.Unchecked = append(in.Unchecked, "the image's drivers: "+err.Error())
	}
	in.Obstacles, in.Unchecked = cleanNotes(in.Obstacles), cleanNotes(in.Unchecked)
	return &in.ImageSystem
}

// note records why a file could not be read, unless it does not exist.
func (in *inspection) note(name string, err error) {
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		in.Unchecked = append(in.Unchecked, fmt.Sprintf("the image's %s: %v", name, err))
	}
}

// file returns a file that is empty if it does not exist.
func (in *inspection) file(name string) installcheck.File {
	text, err := in.read(name)
	in.note(name, err)
	return installcheck.File{Path: name, Text: text}
}

// files returns those of a directory that have the suffix, by name.
func (in *inspection) files(dir, suffix string) (all []installcheck.File) {
	entries, err := in.list(dir)
	in.note(dir, err)
	for _, name := range slices.Sorted(maps.Keys(entries)) {
		if strings.HasSuffix(name, suffix) {
			all = append(all, in.file(path.Join(dir, name)))
		}
	}
	return all
}

func (in *inspection) findCloudInit() {
	if in.has("/etc/cloud/cloud-init.disabled") {
		in.Obstacles = append(in.Obstacles, "/etc/cloud/cloud-init.disabled turns cloud-init off; remove that file")
	}
	units, _ := in.list("/etc/systemd/system") // without it, nothing is masked
	for _, name := range slices.Sorted(maps.Keys(units)) {
		if strings.HasPrefix(name, "cloud-") && units[name] == fs.ModeSymlink { // the readers cannot follow a link
			in.Unchecked = append(in.Unchecked, "whether cloud-init will run: /etc/systemd/system/"+name+
				" is a link, as it is for a masked unit; unmask it")
			break
		}
	}
	var failure error
	for _, dir := range []string{"/usr/bin", "/usr/local/bin", "/usr/sbin", "/bin", "/sbin"} {
		if in.has(dir + "/cloud-init") {
			return
		}
		// The last three are usually links to the first.
		if _, err := in.list(dir); err != nil && !errors.Is(err, fs.ErrNotExist) &&
			(err != errLink || dir == "/usr/bin") {
			failure = err
		}
	}
	if failure != nil {
		in.Unchecked = append(in.Unchecked, "whether the image has cloud-init: "+failure.Error())
		return
	}
	in.Obstacles = append(in.Obstacles,
		"it has no cloud-init, through which muster configures it and installs its agent; install that package")
}
