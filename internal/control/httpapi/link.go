package httpapi

import (
	"context"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

type healthList struct {
	Health []api.PlacementHealth `json:"health" nullable:"false"`
}

func bindSetLinkOwned(a *API, o *api.Operation) {
	handleNoContent(a, o, func(ctx context.Context, s Session, in *body[ownedRequest]) error {
		return s.SetLinkOwnedJSON(ctx, in.Body.list, in.Body.count)
	})
}

func bindLinkOwned(a *API, o *api.Operation) {
	handleJSON(a, o, func(ctx context.Context, s Session, _ *noInput) (ownedResponse, error) {
		list, err := s.LinkOwnedJSON(ctx)
		if err != nil {
			return ownedResponse{}, err
		}
		return ownedResponse{list}, a.reserveResponse(ctx, len(list))
	})
}

func bindSetLinkHealth(a *API, o *api.Operation) {
	handleNoContent(a, o, func(ctx context.Context, s Session, in *body[healthList]) error {
		return s.SetLinkHealth(ctx, in.Body.Health)
	})
}

type packageRef struct {
	Version string `path:"version" maxLength:"128"`
	Arch    string `path:"arch" maxLength:"128" doc:"As in GOARCH, such as amd64"`
	Format  string `path:"format" maxLength:"128" doc:"deb, rpm, pacman, tarball or server"`
}

func (p *packageRef) ref() api.PackageRef {
	return api.PackageRef{Version: p.Version, Arch: p.Arch, Format: api.PackageFormat(p.Format)}
}

func bindLinkPackage(a *API, o *api.Operation) {
	handleJSON(a, o, func(ctx context.Context, s Session, in *packageRef) (api.SignedPackage, error) {
		return s.LinkPackage(ctx, in.ref())
	})
}

func bindLinkPackageFile(a *API, o *api.Operation) {
	handleStream(a, o, func(ctx context.Context, s Session, in *packageRef) (func(huma.Context), error) {
		file, err := s.LinkPackageFile(ctx, in.ref())
		return func(ctx huma.Context) { sendBlob(ctx, "", file) }, err
	})
}

func bindLinkReplicaProgram(a *API, o *api.Operation) {
	handleStream(a, o, func(ctx context.Context, s Session, _ *noInput) (func(huma.Context), error) {
		file, err := s.LinkReplicaProgram(ctx)
		return func(ctx huma.Context) { sendBlob(ctx, "", file) }, err
	})
}
