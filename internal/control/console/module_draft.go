package console

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/draft"
)

// buildModuleStart builds the dialog that adds a module. The operator either enters a definition, or
// makes the same choices as with "muster module init".
func buildModuleStart(r *request, d *dialog) error {
	start := d.choose(field{
		Name:  "start_from",
		Label: "Start from",
		Options: []choice{
			{"", "A definition"},
			{"container", "A container image"},
			{"vm", "A cloud image, as a virtual machine"},
		},
	})
	var addFields func(*dialog, *draft.Module) []string
	switch start {
	case "container":
		addFields = containerFields
	case "vm":
		addFields = guestFields
	default:
		return buildModuleAdd(r, d, d.moduleField(""), "FILE")
	}
	choices := draft.New()
	choices.Name = d.text(field{Name: "name", Label: "Name", Required: true})
	args := append([]string{"module", "init", orPlaceholder(choices.Name, "NAME")}, addFields(d, &choices)...)

	source, m, err := choices.Render()
	validModule := &m // nil if the input is invalid
	if slices.ContainsFunc(d.Fields, func(f *field) bool { return f.invalid != "" }) {
		validModule = nil
	} else if err != nil {
		validModule = nil
		d.Blocked = sentence(err.Error())
	} else {
		d.Appendix = code{Label: "Definition, which you can edit later", Text: string(source)}
	}
	// The equivalent command line is "muster module init ... | muster module add -".
	err = buildModuleAdd(r, d, validModule, "-")
	d.Command = command(args...) + " | " + d.Command
	return err
}

// containerFields adds the fields that describe a container. It stores the input in m, and returns the
// equivalent flags of "muster module init".
func containerFields(d *dialog, m *draft.Module) []string {
	m.Container = d.text(field{
		Name:        "container",
		Label:       "Image",
		Required:    true,
		Placeholder: "docker.io/library/nginx:1.27",
	})
	port := d.optionalNumber(field{
		Name:  "port",
		Label: "TCP port (optional)",
		Help:  "It is published on the node, and checked.",
	})
	m.Port = orZero(port)
	m.Data = d.text(field{
		Name:  "data",
		Label: "Directory to keep (optional)",
		Help:  "Its data ties the container to its node.",
	})
	return []string{option("container", orPlaceholder(m.Container, "IMAGE")), numberOption("port", port), option("data", m.Data)}
}

// guestFields adds the fields that describe a virtual machine. It stores the input in m, and returns
// the equivalent flags of "muster module init". An empty size or bridge keeps the default that m has.
func guestFields(d *dialog, m *draft.Module) []string {
	m.VM = d.text(field{
		Name:     "vm",
		Label:    "URL of the image",
		Required: true,
		Help:     "A raw or qcow2 cloud image, which nodes download.",
	})
	m.SHA256 = strings.ToLower(d.text(field{
		Name:     "sha256",
		Label:    "SHA-256 hash of the image",
		Required: true,
		Help:     "Nodes accept only an image with this hash.",
	}))
	number := func(name, label string, initial int64) int64 {
		n := d.number(field{Name: name, Label: label, Placeholder: strconv.FormatInt(initial, 10)})
		return cmp.Or(int64(n), initial)
	}
	m.CPUs = int(number("cpus", "CPUs", int64(m.CPUs)))
	m.MemoryMiB = number("memory", "Memory in MiB", m.MemoryMiB)
	diskGiB := number("disk_size", "Disk in GiB", m.DiskMiB/1024)
	m.DiskMiB = diskGiB * 1024
	m.Bridge = cmp.Or(d.text(field{Name: "bridge", Label: "Bridge on the node", Placeholder: m.Bridge}), m.Bridge)
	keys := d.textarea(field{
		Name:  "ssh_keys",
		Label: "SSH public keys",
		Help:  "One per line. Without a key, nobody can log in.",
	})
	if strings.Contains(keys, "PRIVATE KEY") {
		d.reject("this is a private key; use the matching .pub file")
	}
	args := []string{
		option("vm", orPlaceholder(m.VM, "URL")),
		option("checksum", orPlaceholder(m.SHA256, "HASH")),
		option("cpus", strconv.Itoa(m.CPUs)),
		option("memory", strconv.FormatInt(m.MemoryMiB, 10)+"MiB"),
		option("disk-size", strconv.FormatInt(diskGiB, 10)+"GiB"),
		option("bridge", m.Bridge),
	}
	m.SSHKeys = api.ParseAuthorizedKeys(keys)
	if len(m.SSHKeys) > 0 {
		args = append(args, option("ssh-key", "keys.pub"))
	}
	return args
}
