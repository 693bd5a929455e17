package resource

import "encoding/json"

// plainDeclaration reads a declaration in which nothing is wrong, if it is as
// nearly all are: a fifth of an apply without changes went into reading it.
func plainDeclaration(text []byte) (d Declaration, is bool) {
	c := cursor{text: text}
	seen := map[string]bool{}
	c.object(func(name []byte) {
		c.bad = seen[string(name)]
		seen[string(name)] = true
		switch string(name) {
		case "generation":
			d.Generation = c.number()
		case "resources":
			d.Resources = []Resource{} // an empty list is not an absent one
			c.list(func() {
				if c.bad = len(d.Resources) == MaxResources; !c.bad {
					d.Resources = append(d.Resources, c.resource())
				}
			})
		case "confirm":
			c.value(&d.Confirm)
		case "values":
			c.value(&d.Values)
		case "checks":
			c.value(&d.Checks)
		default:
			c.bad = true
		}
	})
	return d, c.ended() && seen["resources"]
}

// resource reads one, of the kinds of which there are many by itself.
func (c *cursor) resource() (r Resource) {
	from := c.at
	c.object(func(name []byte) {
		switch {
		case string(name) == "file" && r.File == nil:
			r.File = c.file()
		case string(name) == "directory" && r.Directory == nil:
			r.Directory = c.directory()
		case string(name) == "package" && r.Package == nil:
			r.Package = c.pack()
		case string(name) == "adopt":
			r.Adopt = c.truth()
		default:
			c.bad = true
		}
	})
	if c.bad {
		r = Resource{}
		c.at, c.bad = from, false
		c.value(&r)
	}
	return r
}

func (c *cursor) file() *File {
	f := new(File)
	c.object(func(name []byte) {
		switch string(name) {
		case "path":
			f.Path = c.string()
		case "content":
			f.Content = c.string()
		case "template":
			f.Template = c.string()
		case "mode":
			f.Mode = c.string()
		case "owner":
			f.Owner = c.string()
		case "group":
			f.Group = c.string()
		case "secret":
			f.Secret = c.truth()
		default:
			c.bad = true
		}
	})
	return f
}

func (c *cursor) directory() *Directory {
	d := new(Directory)
	c.object(func(name []byte) {
		switch string(name) {
		case "path":
			d.Path = c.string()
		case "mode":
			d.Mode = c.string()
		case "owner":
			d.Owner = c.string()
		case "group":
			d.Group = c.string()
		default:
			c.bad = true
		}
	})
	return d
}

func (c *cursor) pack() *Package {
	p := new(Package)
	c.object(func(name []byte) {
		switch string(name) {
		case "name":
			p.Name = c.string()
		case "version":
			p.Version = c.string()
		default:
			c.bad = true
		}
	})
	return p
}

// UnmarshalOwned reads what json.Marshal made of a record.
func UnmarshalOwned(text []byte) (*Owned, error) {
	c := cursor{text: text}
	if o := c.owned(); c.ended() {
		return o, nil
	}
	o := new(Owned)
	return o, json.Unmarshal(text, o)
}

func (c *cursor) owned() *Owned {
	o := new(Owned)
	c.object(func(name []byte) {
		switch string(name) {
		case "ref":
			o.Ref = Ref(c.string())
		case "origin":
			o.Origin = Origin(c.string())
		case "local":
			o.Local = c.truth()
		case "since":
			o.Since = c.time()
		case "generation":
			o.Generation = c.number()
		case "begun":
			o.Begun = c.truth()
		case "applied":
			c.bad = c.bad || o.Applied != nil
			o.Applied = c.state()
		case "triggers":
			o.Triggers = c.string()
		default:
			c.bad = true
		}
	})
	return o
}

func (c *cursor) state() State {
	s := State{}
	c.object(func(name []byte) {
		for _, field := range []string{FieldType, FieldContent, FieldMode, FieldOwner, FieldGroup, FieldVersion} {
			if string(name) == field { // which is there once for all of them
				s[field] = c.string()
				return
			}
		}
		s[string(name)] = c.string()
	})
	return s
}
