package sso

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"strings"

	"github.com/coreos/go-oidc/v3/oidc"
	"golang.org/x/oauth2"

	"muster.internal/api"
)

// An Identity is a person whom the OpenID Connect provider has authenticated.
type Identity struct {
	Issuer, Subject string
	Username        string // not unique, and possibly chosen by the person
	Groups          []string
	Role            api.Role // empty if none of the groups has a role
	Selector        string   // the nodes that the person may access, as an api.NodeLimit; "" for no limit
}

// maxSubjectBytes is the limit in OpenID Connect Core, section 2.
const maxSubjectBytes = 255

// identify verifies the ID token and combines its claims with those from the UserInfo
// endpoint, because providers differ in where they put groups. nonce is empty in the
// device flow.
func (c *Client) identify(ctx context.Context, token *oauth2.Token, nonce string) (Identity, error) {
	// The cached provider would accept a key that has been withdrawn, and reject a new signing algorithm.
	// Only a login that the provider has approved gets here, so strangers cannot cause these requests.
	p, err := c.discover(ctx)
	if err != nil {
		return Identity{}, providerError("discovery", err)
	}
	raw, _ := token.Extra("id_token").(string)
	idToken, err := p.Verifier(&oidc.Config{ClientID: c.cfg.ClientID, Now: c.now}).Verify(ctx, raw)
	if err != nil {
		return Identity{}, providerError("ID token", err)
	}
	if nonce != "" && idToken.Nonce != nonce {
		return Identity{}, loginFailed("the ID token belongs to another login")
	}
	if s := idToken.Subject; s == "" || len(s) > maxSubjectBytes || !api.Printable(s) {
		return Identity{}, providerError("ID token", errors.New("the subject is missing or malformed"))
	}
	var fromToken, fromUserInfo claims
	if err := idToken.Claims(&fromToken); err != nil {
		return Identity{}, providerError("ID token", err)
	}
	// A failure here fails the login: incomplete groups could cost the person their role.
	if fromUserInfo, err = p.userInfo(ctx, token, idToken.Subject); err != nil {
		return Identity{}, providerError("UserInfo", err)
	}
	dropUnverifiedEmail(fromToken, fromUserInfo)
	text := func(name string) string { return cmp.Or(fromToken.text(name), fromUserInfo.text(name)) }
	groups := slices.Concat(fromToken.list(c.cfg.GroupsClaim), fromUserInfo.list(c.cfg.GroupsClaim))
	slices.Sort(groups)
	role, selector := c.cfg.accessOf(groups)
	return Identity{
		Issuer: c.cfg.Issuer, Subject: idToken.Subject,
		Username: cmp.Or(text("preferred_username"), text("email"), idToken.Subject),
		Groups:   slices.Compact(groups), Role: role, Selector: selector,
	}, nil
}

// userInfo returns the claims from the UserInfo endpoint, or nil if there is none.
func (p *provider) userInfo(ctx context.Context, token *oauth2.Token, subject string) (all claims, err error) {
	if p.UserInfoEndpoint() == "" {
		return nil, nil
	}
	info, err := p.UserInfo(ctx, oauth2.StaticTokenSource(token))
	if err != nil {
		return nil, err
	}
	if info.Subject != subject {
		return nil, errors.New("the subject differs from that of the ID token")
	}
	err = info.Claims(&all)
	return all, err
}

type claims map[string]any

// dropUnverifiedEmail deletes every claim that holds an address which the provider marks as unverified.
// Anybody can enter such an address, so it must neither name an operator nor count as a group.
func dropUnverifiedEmail(token, userInfo claims) {
	mark := cmp.Or(token["email_verified"], userInfo["email_verified"])
	isUnverified := mark == false || mark == "false" // some providers send a string, and many send nothing
	address := cmp.Or(token.text("email"), userInfo.text("email"))
	if !isUnverified || address == "" {
		return
	}
	for _, c := range []claims{token, userInfo} {
		maps.DeleteFunc(c, func(name string, _ any) bool { return strings.EqualFold(c.text(name), address) })
	}
}

func (c claims) text(name string) string {
	s, _ := c[name].(string)
	return s
}

// list returns the strings in a claim. Some providers send a single value without an
// array.
func (c claims) list(name string) (list []string) {
	values, ok := c[name].([]any)
	if !ok {
		values = []any{c[name]}
	}
	for _, v := range values {
		if s, ok := v.(string); ok {
			list = append(list, s)
		}
	}
	return list
}
