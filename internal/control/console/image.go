package console

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
	"muster.internal/internal/domain/explain"
)

const imageUploadCommand = "muster image build ./image && muster image add ./image"

func imagesPage(r *request) (*page, error) {
	p := r.sectionPage(r.button("image-add"))
	p.add(r.filters(field{Name: "search", Label: "Search", Placeholder: "Search by name"}))
	images, err := r.api.Images(r.ctx, api.ImageFilter{Paging: r.paging(), Search: r.query("search")})
	if err != nil {
		return p, err
	}
	policy, err := r.api.BootPolicy(r.ctx)
	if err != nil {
		return p, err
	}
	t := newTable(
		r.emptyUnlessFiltered(empty{
			Title: "No images yet",
			Text: "An image is the operating system that machines boot from the network. " +
				"Build one from the command line, or upload a cloud image.",
			Command: imageUploadCommand,
		}, "search"),
		"Image", "Used for", "Kind", "Architectures", "Size", "Digest", "Added",
	)
	for _, i := range images.Items {
		var architectures []string
		for _, v := range i.Variants {
			architectures = append(architectures, v.Arch)
		}
		t.add(
			i.Digest,
			link(display.ImageName(i), href("/images", i.Digest)).withDetail(i.Comment),
			chips(imagePurposes(i, policy)...),
			text(i.Kind),
			text(strings.Join(architectures, ", ")),
			text(display.Size(display.ImageSize(i))),
			mono(display.ShortDigest(i.Digest)),
			at(orZero(i.AddedAt)),
		).withMenu(imageButtons(r, i, policy)...)
	}
	return p.add(newCard("", t.paginate(r, images.Next))), nil
}

func imageLink(ref *api.ImageRef) value {
	if ref == nil {
		return value{}
	}
	return link(ref.Name, href("/images", cmp.Or(ref.Digest, ref.Name)))
}

func imageNameLink(name string) value { return link(name, href("/images", name)) }

// describeImageRef returns NAME@DIGEST, or "" if ref is nil. The digest is included because a name
// can move to a newer image.
func describeImageRef(ref *api.ImageRef) string {
	return orZero(ref).Name + prefixed("@", display.ShortDigest(orZero(ref).Digest))
}

func imagePurposes(i api.Image, p api.BootPolicy) (purposes []string) {
	if orZero(p.EnrollmentImage).Digest == i.Digest {
		purposes = append(purposes, "enrollment")
	}
	if orZero(p.RescueImage).Digest == i.Digest {
		purposes = append(purposes, "rescue")
	}
	return purposes
}

// imageButtons returns the actions on an image: using it for enrollment, using it for rescue, and
// removing it.
func imageButtons(r *request, i api.Image, p api.BootPolicy) (buttons []button) {
	purposes := imagePurposes(i, p)
	for _, purpose := range []string{"enrollment", "rescue"} {
		use := r.button("policy-"+purpose+"-image", "name", i.Name, "digest", i.Digest).
			disabledIf(slices.Contains(purposes, purpose), "It is already the "+purpose+" image.").
			disabledIf(i.Kind == api.CloudImage, "A cloud image cannot boot from the network.")
		buttons = append(buttons, use)
	}
	remove := r.button("image-rm", "name", display.ImageArgument(i)).
		disabledIf(len(purposes) > 0, "The boot policy uses this image.")
	return append(buttons, remove)
}

func imagePage(r *request) (*page, error) {
	i, err := r.api.Image(r.ctx, r.PathValue("name"))
	if err != nil {
		return nil, err
	}
	policy, err := r.api.BootPolicy(r.ctx)
	if err != nil {
		return nil, err
	}
	staging, err := stagingTable(r, i.Digest)
	if err != nil {
		return nil, err
	}
	nodes, err := r.api.MachineViews(r.ctx, api.MachineViewFilter{
		ImageDigest: i.Digest,
		After:       r.query(cursorParam),
		Limit:       pageSize,
	})
	if err != nil {
		return nil, err
	}

	nodeTable := machineTable(r, nodes, selectColumns("status,rack,image,os"), empty{Title: "No node uses this image"})
	users := card{
		Title: "Nodes",
		Note:  "they run this image, or boot it next",
		Body:  []component{nodeTable},
	}
	buttons := imageButtons(r, i, policy)
	p := &page{
		Parent:   link("Images", "/images"),
		Title:    display.ImageName(i),
		Subtitle: i.Comment,
		Buttons:  buttons[:2], // use for enrollment, use for rescue
		Menu:     buttons[2:], // remove
	}
	for _, purpose := range imagePurposes(i, policy) {
		p.Status = append(p.Status, value{Text: sentenceCase(purpose) + " image", Badge: display.Good})
	}
	about := properties{
		{"Kind", text(i.Kind)},
		{"Size", text(display.Size(display.ImageSize(i)))},
		{"Added", at(orZero(i.AddedAt))},
		{"Digest", mono(i.Digest)},
	}
	files := newTable(empty{Title: "The image has no files"}, "File", "Architecture", "Size", "SHA-256")
	for _, v := range i.Variants {
		about = append(about,
			property{"Kernel arguments, " + v.Arch, mono(strings.Join(v.Args, " "))},
			property{"ZFS, " + v.Arch, text(orZero(v.ZFS).String())},
		)
		if d := v.Disk; d != nil {
			about = append(about,
				property{"Firmware, " + v.Arch, text(strings.ToUpper(strings.Join(d.Firmware, ", ")))},
				property{"Disk size, " + v.Arch, text(display.Size(d.Size))},
			)
			for _, fact := range explain.ImageFacts(v) {
				about = append(about, property{sentenceCase(fact.Name) + ", " + v.Arch, text(fact.Value)})
			}
		}
		for _, f := range v.Files {
			files.add("", text(f.Role), text(v.Arch), text(display.Size(f.Size)), mono(strings.TrimPrefix(f.Digest, "sha256:")))
		}
	}
	if i.Build != nil {
		outdated, err := r.api.ImageUpdates(r.ctx, i.Digest)
		if err != nil {
			return nil, err
		}
		p.add(outdatedImageCard(i, outdated))
	}
	return p.add(columns{
		newCard("Details", about.withoutEmpty()),
		card{Title: "Booters", Note: "they download an image once it is in use", Body: []component{staging}},
	}, users, newCard("Files", files)), nil
}

// chooseImage adds a drop-down list of the network boot images to the dialog, with the image current
// preselected. It returns the name of the chosen image, or "" for none.
func (d *dialog) chooseImage(f field, current *api.ImageRef) string {
	f.Value = orZero(current).Name
	f.Options = append([]choice{{"", "None"}}, d.imageChoices(false)...)
	if c := (choice{f.Value, f.Value}); f.Value != "" && !slices.Contains(f.Options, c) {
		// The current image must stay selectable even if the list lacks it, as it does for a cloud
		// image that was installed on the machine.
		f.Options = append(f.Options, c)
	}
	return d.choose(f)
}

// imageChoices returns the cloud images if cloud is true, and otherwise the images that boot from the
// network. If the images cannot be read, it sets d.Blocked so that the dialog cannot be submitted.
func (d *dialog) imageChoices(cloud bool) (choices []choice) {
	for i, err := range api.Each(d.request.ctx, d.request.api.Images, api.ImageFilter{}) {
		if err != nil {
			d.Blocked = sentence(d.request.console.toProblem(err).Error())
			continue
		}
		isCloud := i.Kind == api.CloudImage
		if isCloud == cloud && !i.Replaced {
			choices = append(choices, choice{i.Name, i.Name})
		}
	}
	return choices
}

var imageActions = []*action{
	imageImportAction,
	{
		ID:          "image-rm",
		Label:       "Remove image",
		Operation:   api.OpRemoveImage,
		Destructive: true,
		DryRun:      true,
		Build: func(r *request, d *dialog) error {
			d.Subject = r.query("name")
			d.Text = "The image is deleted, with the files that no other image uses. " +
				"A name also stands for the images that it replaced."
			d.Command = command("image", "rm", orPlaceholder(d.Subject, "IMAGE"))
			d.Done = "Removed image " + d.Subject
			d.Location = "/images"
			d.Run = func(ctx context.Context) error { return r.api.RemoveImage(ctx, d.Subject) }
			return nil
		},
	},
}
