package store

import (
	"context"
	"slices"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/internal/domain/fielddiff"
)

// The kinds of object that appear in a diff, but not in an api.Configuration.
const (
	DiffDeclaration api.ObjectKind = "declaration"
	DiffDisk        api.ObjectKind = "disk"
	DiffMachine     api.ObjectKind = "machine"
)

type diffKey struct{}

// WithDiff returns a context in whose transactions Tx.ShowChange calls collect. If a transaction is retried, collect
// gets its changes again.
func WithDiff(ctx context.Context, collect func(api.ObjectChange)) context.Context {
	return context.WithValue(ctx, diffKey{}, collect)
}

// ShowChange adds the change of an object to the diff of a dry run; see fielddiff.Object. The values must hold
// nothing that the caller may not read. It does nothing unless the transaction's context comes from WithDiff.
func (t *Tx) ShowChange(kind api.ObjectKind, name string, from, to any) {
	if t.collectDiff == nil {
		return
	}
	if c, differs := fielddiff.Object(kind, name, from, to); differs {
		t.collectDiff(c)
	}
}

// ShowReverted is like ShowChange for the undoing of c, which must be a change of an existing object.
func (t *Tx) ShowReverted(c api.ObjectChange) {
	if t.collectDiff == nil {
		return
	}
	c.Fields = slices.Clone(c.Fields)
	for i, f := range c.Fields {
		c.Fields[i].From, c.Fields[i].To = f.To, f.From
	}
	t.collectDiff(c)
}

// DeclarationForDiff returns a node's own declaration as the given caller may see it in a diff. A hash lets its reader
// test guesses of a secret, so only those who may change declarations get hashes.
func DeclarationForDiff(d resource.Declaration, by api.Caller) resource.Declaration {
	d.Generation = 0
	if by.May(api.ActDeclare) {
		return d.Redacted(resource.AsHash)
	}
	return d.Redacted(resource.AsHidden)
}
