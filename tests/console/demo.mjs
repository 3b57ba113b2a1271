// The demonstration that the tests run against, and its command line.

import { execFile } from 'node:child_process';
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { promisify } from 'node:util';

/** Time limit of a command; starting the demonstration is one. */
const COMMAND_MS_MAX = 300_000;
/** Time limit of a wait for a condition. */
export const WAIT_MS_MAX = Number(process.env.WAIT_MS ?? 60_000);

const scratch = mkdtempSync(join(tmpdir(), 'console-'));
const directory = process.env.DEMO ?? join(scratch, 'demo');
const program = join(dirname(process.env.BIN), 'cinnabar-demo');
const env = { ...process.env, CINNABAR_HOME: join(directory, 'home') };
const run = async (file, ...words) =>
  (await promisify(execFile)(file, words, { env, timeout: COMMAND_MS_MAX })).stdout;

/** The content of the demonstration's `cluster.json`. */
export const demo = {};

export async function start() {
  for (const signal of ['SIGINT', 'SIGTERM']) process.once(signal, () => stop().finally(() => process.exit(1)));
  if (!process.env.DEMO) await run(program, 'up', '--dir', directory);
  Object.assign(demo, JSON.parse(readFileSync(join(directory, 'cluster.json'))));
}

export async function stop() {
  if (!process.env.DEMO && existsSync(join(directory, 'cluster.json')))
    await run(program, 'down', '--dir', directory);
  rmSync(scratch, { recursive: true });
}

/** Runs a command as the operator, and returns its JSON. */
export const cinnabar = async (...words) => JSON.parse(await run(process.env.BIN, ...words, '-o', 'json'));

/** Makes a certificate and its key; returns the paths. */
export async function certificate(host, file = host) {
  const [chain, key] = ['pem', 'key'].map((ending) => join(scratch, `${file}.${ending}`));
  const kind = [
    '-newkey',
    'ec',
    '-pkeyopt',
    'ec_paramgen_curve:P-256',
    '-nodes',
    '-days',
    '90',
    '-subj',
    `/CN=${host}`,
  ];
  const extensions = ['-addext', `subjectAltName=DNS:${host}`, '-addext', 'basicConstraints=critical,CA:FALSE'];
  await run('openssl', 'req', '-x509', ...kind, ...extensions, '-keyout', key, '-out', chain);
  return { chain, key };
}

/** Makes a certificate that a CA signed; returns the paths of it, its key, the CA, and both certificates together. */
export async function chained(host) {
  const [leaf, key, ca, caKey, full] = ['leaf', 'key', 'ca', 'ca-key', 'full'].map((part) =>
    join(scratch, `${part}.pem`),
  );
  const make = (...words) =>
    run('openssl', 'req', '-x509', '-newkey', 'ec', '-pkeyopt', 'ec_paramgen_curve:P-256', '-nodes', ...words);
  await make('-subj', '/CN=Test CA', '-addext', 'basicConstraints=critical,CA:TRUE', '-keyout', caKey, '-out', ca);
  const extensions = ['-addext', `subjectAltName=DNS:${host}`, '-addext', 'basicConstraints=critical,CA:FALSE'];
  await make('-subj', `/CN=${host}`, ...extensions, '-CA', ca, '-CAkey', caKey, '-keyout', key, '-out', leaf);
  writeFileSync(full, readFileSync(leaf, 'utf8') + readFileSync(ca, 'utf8'));
  return { leaf, key, ca, full };
}

/** Acts as a customer's CA: signs a request, and returns the path of the certificate. */
export async function sign(request) {
  const [ca, asked, issued] = [
    await certificate('ca.example'),
    join(scratch, 'request.csr'),
    join(scratch, 'issued.pem'),
  ];
  writeFileSync(asked, request);
  const issuer = ['-CA', ca.chain, '-CAkey', ca.key, '-copy_extensions', 'copy', '-days', '90'];
  await run('openssl', 'x509', '-req', '-in', asked, ...issuer, '-out', issued);
  return issued;
}

/** The stored certificate for this name, as the command line shows it. */
export async function stored(host) {
  return (await cinnabar('cert', 'list', 'shop')).certificates.find(({ hostnames }) => hostnames.includes(host));
}

/** Repeats a check until it does not throw. */
export async function eventually(check) {
  const deadline = Date.now() + WAIT_MS_MAX;
  for (;;) {
    try {
      return await check();
    } catch (error) {
      if (Date.now() > deadline) throw error;
      await new Promise((resolve) => setTimeout(resolve, 50));
    }
  }
}

/** The files of the operator's context. */
export function operatorCertificate() {
  const { cert, key } = JSON.parse(readFileSync(join(directory, 'home', 'contexts.json'))).contexts.operator;
  return { certPath: cert, keyPath: key };
}
