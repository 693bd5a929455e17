package container

import (
	"context"
	"encoding/json"
	"os"
	"slices"

	"github.com/containerd/errdefs"
	"github.com/moby/moby/api/types/container"
	"github.com/moby/moby/client"

	"muster.internal/internal/sys/atomicfile"
)

// keptImages is the number of unused container images that the agent keeps, so that a rollback need not
// pull its image from a registry again.
const keptImages = 5

// pulledImages is the path of a file that lists the images that the agent has pulled, least recently
// used first. The agent deletes only images on this list. The methods ignore errors, because a
// failure only leaves an unused image on the disk.
type pulledImages string

type pulledImage struct {
	Name string `json:"name"`
	ID   string `json:"id"`
}

func (p pulledImages) load() (all []pulledImage) {
	text, _ := os.ReadFile(string(p))
	_ = json.Unmarshal(text, &all)
	return all
}

func (p pulledImages) save(all []pulledImage) {
	text, _ := json.Marshal(all)
	_ = atomicfile.Replace(string(p), text, 0o600)
}

// add records an image that was just pulled.
func (p pulledImages) add(e *engine, name string) {
	if id, _ := e.imageID(name); id != "" {
		others := slices.DeleteFunc(p.load(), func(i pulledImage) bool { return i.Name == name })
		p.save(append(others, pulledImage{name, id}))
	}
}

// deleteUnused deletes the pulled images that no container uses, except for the keptImages most
// recently used of them.
func (p pulledImages) deleteUnused(e *engine) {
	all := p.load()
	if len(all) == 0 {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), engineTimeout)
	defer cancel()
	containers, err := e.api.ContainerList(ctx, client.ContainerListOptions{All: true})
	if err != nil {
		return
	}
	var used, unused, left []pulledImage
	for _, i := range all {
		if slices.ContainsFunc(containers.Items, func(c container.Summary) bool { return c.ImageID == i.ID }) {
			used = append(used, i)
		} else {
			unused = append(unused, i)
		}
	}
	// The list is ordered by last use, so its last keptImages entries are the ones to keep.
	for n, i := range unused {
		if n >= len(unused)-keptImages {
			left = append(left, i)
		} else if err := e.deleteImage(i); err != nil {
			left = append(left, i) // the next call tries again
		}
	}
	p.save(append(left, used...))
}

// imageID returns the ID of the named image, or "" if the image does not exist.
func (e *engine) imageID(name string) (string, error) {
	ctx, cancel := context.WithTimeout(context.Background(), engineTimeout)
	defer cancel()
	image, err := e.api.ImageInspect(ctx, name)
	if errdefs.IsNotFound(err) {
		return "", nil
	}
	return image.ID, err
}

// deleteImage deletes an image that the agent has pulled.
func (e *engine) deleteImage(i pulledImage) error {
	id, err := e.imageID(i.Name)
	if err != nil {
		return err
	}
	if id != i.ID {
		return nil // someone has deleted the image, or has given its name to another image
	}
	_, err = callEngine(e.api.ImageRemove, i.Name, client.ImageRemoveOptions{})
	return err
}
