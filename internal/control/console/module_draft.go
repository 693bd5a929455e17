package console

import (
	"cmp"
	"slices"
	"strconv"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/draft"
)

// buildModuleStart adds a module from its definition, or from the same choices as "muster module init".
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
	addFields := map[string]func(*dialog, *draft.Module) []string{"container": containerFields, "vm": guestFields}[start]
	if addFields == nil {
		return buildModuleAdd(r, d, d.moduleField(""), "FILE")
	}
	choices := draft.New()
	choices.Name = d.text(field{Name: "name", Label: "Name", Required: true})
	args := append([]string{"module", "init", orPlaceholder(choices.Name, "NAME")}, addFields(d, &choices)...)

	source, m, err := choices.Render()
	valid := &m
	if slices.ContainsFunc(d.Fields, func(f *field) bool { return f.invalid != "" }) {
		valid = nil
	} else if err != nil {
		valid, d.Blocked = nil, sentence(err.Error())
	} else {
		d.Appendix = code{Label: "Definition, which you can edit later", Text: string(source)}
	}
	err = buildModuleAdd(r, d, valid, "-")
	d.Command = command(args...) + " | " + d.Command
	return err
}

// containerFields adds the choices for a container to m, and returns their flags.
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

// guestFields adds the choices for a virtual machine to m, and returns their flags. An empty field keeps
// the value in m.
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
		return cmp.Or(int64(d.number(field{
			Name:        name,
			Label:       label,
			Placeholder: strconv.FormatInt(initial, 10),
		})), initial)
	}
	m.CPUs = int(number("cpus", "CPUs", int64(m.CPUs)))
	m.MemoryMiB = number("memory", "Memory in MiB", m.MemoryMiB)
	m.DiskMiB = number("disk_size", "Disk in GiB", m.DiskMiB>>10) << 10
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
		option("disk-size", strconv.FormatInt(m.DiskMiB>>10, 10)+"GiB"),
		option("bridge", m.Bridge),
	}
	if m.SSHKeys = api.ParseAuthorizedKeys(keys); len(m.SSHKeys) > 0 {
		args = append(args, option("ssh-key", "keys.pub"))
	}
	return args
}
