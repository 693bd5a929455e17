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

// cleanNotes reduces notes, in place, to the length and number that an image's manifest allows.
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

// An inspection reads the files of the operating system in a cloud image, and notes those that it cannot read.
type inspection struct {
	*tree
	api.ImageSystem
}

// describe finds the root file system on a disk, and reads its OS name, its cloud-init settings and its kernel.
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
		text, _ := in.read(name) // one of the two files is usually a symbolic link, which cannot be read
		if m := regexp.MustCompile(`(?m)^PRETTY_NAME="?([^"\n]{1,100})`).FindStringSubmatch(text); m != nil {
			in.OS = inventory.Printable([]byte(m[1]))
		}
	}
	in.findCloudInit()
	in.checkSELinux()
	in.X86Level = in.findX86Level()
	in.Netplan = in.has("/usr/sbin/netplan")
	settings.Configs = append([]installcheck.File{in.file("/etc/cloud/cloud.cfg")},
		in.files("/etc/cloud/cloud.cfg.d", ".cfg")...)
	settings.Identify = in.file("/etc/cloud/ds-identify.cfg")
	settings.BootEntries = append(in.files("/boot/loader/entries", ".conf"), in.file("/boot/grub/grub.cfg"),
		in.file("/boot/grub2/grub.cfg"))
	settings.Describe(&in.ImageSystem)
	if err := in.describeKernel(settings); err != nil {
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

// file reads a file of the image. If the file is missing or unreadable, its Text is empty.
func (in *inspection) file(name string) installcheck.File {
	text, err := in.read(name)
	in.note(name, err)
	return installcheck.File{Path: name, Text: text}
}

// files reads the files in dir whose names end with suffix, in the order of their names.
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

var selinuxEnforcing = regexp.MustCompile(`(?mi)^\s*SELINUX=["']?enforcing`)

// checkSELinux adds a note to in.Unchecked if the image works only with the right labels on its files. The file
// system readers cannot read those labels.
func (in *inspection) checkSELinux() {
	relabelsItself := in.has("/.autorelabel")
	if selinuxEnforcing.MatchString(in.file("/etc/selinux/config").Text) && !relabelsItself {
		in.Unchecked = append(in.Unchecked, "whether the image's files have SELinux labels, without which it cannot start; "+
			"a vendor's image has them, but relabel one that you built from an archive or changed, "+
			"for example with virt-customize --selinux-relabel")
	}
}

// findCloudInit adds a note to in.Obstacles if the image's cloud-init is missing or disabled. If it cannot
// tell, it adds a note to in.Unchecked.
func (in *inspection) findCloudInit() {
	if in.has("/etc/cloud/cloud-init.disabled") {
		in.Obstacles = append(in.Obstacles, "/etc/cloud/cloud-init.disabled turns cloud-init off; remove that file")
	}
	units, _ := in.list("/etc/systemd/system") // without this directory, no unit is masked
	for _, name := range slices.Sorted(maps.Keys(units)) {
		// A masked unit is a link to /dev/null, but the file system readers cannot tell where a link leads.
		if strings.HasPrefix(name, "cloud-") && units[name] == fs.ModeSymlink {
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
		_, err := in.list(dir)
		isUsualLink := err == errLink && dir != "/usr/bin" // distributions merge the other directories by linking them
		if err != nil && !errors.Is(err, fs.ErrNotExist) && !isUsualLink {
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
