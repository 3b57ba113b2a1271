// Tests of the web console in Chromium. scripts/test-console starts them.
//
// They share one demonstration and run in this order. The operators' tests come last: they change the network.

import './sessions.mjs';
import './editor.mjs';
import './customers.mjs';
import './operators.mjs';
