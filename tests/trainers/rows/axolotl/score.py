"""Scores an adapter, with Alpaca's prompt.

axolotl saves its final adapter in the config's folder at every site. The folder that Atoll gives
to a second site on the same machine only gets that site's checkpoints.
"""

import scoring


def losses_of(path):
    if path is not None and not (path / "adapter_config.json").exists():
        path = scoring.last_of(path.glob("checkpoint-*"))
    return scoring.peft_losses(path, scoring.ALPACA)


scoring.main(losses_of)
