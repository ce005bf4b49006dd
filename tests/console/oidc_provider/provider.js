// An OpenID Connect provider for tests, which listens on loopback with TLS. Its options are a JSON argument.
// It generates a new signing key on every start, and prints a line when it is ready.

import { generateKeyPairSync, randomUUID, sign } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { createServer } from 'node:https';
import { text } from 'node:stream/consumers';
import Provider from 'oidc-provider';

const options = JSON.parse(process.argv[2]);
const makeKey = () => generateKeyPairSync('rsa', { modulusLength: 2048 }).privateKey;
const key = makeKey();

const provider = new Provider(`https://localhost:${options.port}`, {
  clients: [{ ...options.client, token_endpoint_auth_method: options.authMethod }],
  clientAuthMethods: [options.authMethod],
  jwks: { keys: [{ ...key.export({ format: 'jwk' }), kid: randomUUID() }] },
  cookies: { keys: [randomUUID()] },
  pkce: { required: () => true },
  claims: { openid: ['sub'], profile: ['preferred_username'], email: ['email', 'email_verified'], groups: ['groups'] },
  conformIdTokenClaims: !options.claimsInIdToken,
  features: { devInteractions: { enabled: false }, userinfo: { enabled: !options.claimsInIdToken || !!options.rejectsUserinfo } },
  findAccount: (_, name) => ({
    accountId: name,
    claims: () => ({ sub: name, preferred_username: name, groups: options.groups[name] ?? [], ...options.claims?.[name] }),
  }),
});

// Keycloak rejects advertised scopes that are not assigned to the client, and AD FS rejects userinfo requests.
provider.use(async (context, next) => {
  const { scope, state, redirect_uri } = context.query;
  if (context.path === '/auth' && scope.split(' ').some((name) => options.unassignedScopes?.includes(name))) {
    const error = { error: 'invalid_scope', error_description: `Invalid scopes: ${scope}`, state };
    return context.redirect(`${redirect_uri}?${new URLSearchParams(error)}`);
  }
  if (context.path !== '/me' || !options.rejectsUserinfo) return next();
  context.set('WWW-Authenticate', 'Bearer error="invalid_token"');
  context.body = '';
  context.status = 401;
});

// The login page accepts any name without a password.
provider.use(async (context, next) => {
  if (!context.path.startsWith('/interaction/')) return next();
  const { params } = await provider.interactionDetails(context.req, context.res);
  if (context.method === 'GET') {
    context.type = 'html';
    context.body = `<!DOCTYPE html><link rel="icon" href="data:,"><form method="post">
      <label>Account <input name="account"></label><button>Sign in</button></form>`;
    return;
  }
  const accountId = new URLSearchParams(await text(context.req)).get('account');
  let result = { error: 'access_denied', error_description: 'the <b>login</b> was canceled' };
  if (accountId) {
    const grant = new provider.Grant({ accountId, clientId: params.client_id });
    grant.addOIDCScope(params.scope);
    result = { login: { accountId }, consent: { grantId: await grant.save() } };
  }
  context.status = 303;
  context.redirect(await provider.interactionResult(context.req, context.res, result));
});

// A correct provider never issues an invalid ID token, so the tokens of some accounts are altered afterward.
provider.use(async (context, next) => {
  await next();
  if (!context.body?.id_token) return;
  const [header, payload] = context.body.id_token.split('.');
  const claims = JSON.parse(Buffer.from(payload, 'base64url'));
  const changes = options.alteredTokens[claims.sub];
  if (!changes) return;
  const signed = `${header}.${Buffer.from(JSON.stringify({ ...claims, ...changes })).toString('base64url')}`;
  const signature = sign('sha256', Buffer.from(signed), changes.unpublishedKey ? makeKey() : key);
  context.body.id_token = `${signed}.${signature.toString('base64url')}`;
});

const tls = { cert: readFileSync(options.certificateFile), key: readFileSync(options.keyFile) };
createServer(tls, provider.callback()).listen(options.port, '127.0.0.1', () => console.log('ready'));
